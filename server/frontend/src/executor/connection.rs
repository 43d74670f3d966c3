//! Commands that work on the connection or its node, not on items.

use super::{ClientExecutor, Next};
use larder_engine::CommandSpec;
use larder_engine::exec::containment;
use larder_engine::node::{ConnectionContext, Flow};
use larder_engine::spec::ConnectionFn;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, Flags, ReplyBuffer};

impl ClientExecutor {
    /// Runs a connection command.
    pub(super) fn connection<'a>(
        &mut self,
        entry: &CommandEntry,
        handler: ConnectionFn,
        args: Args<'a>,
        out: &mut ReplyBuffer,
    ) -> Next<'a> {
        let mark = out.len();
        let begun = self.dispatcher.stats.timing.begin(!entry.has(Flags::FAST));
        let flow = self.call_connection(entry.spec, handler, args, out);
        self.show(entry, args);
        self.log_command(begun, entry, args, out.len() - mark);
        match flow {
            Flow::Done => {
                self.meter.answered(entry.index, &out.as_slice()[mark..]);
                Next::Done
            }
            Flow::Wait(reply) => Next::Reply(reply),
            Flow::Close => {
                self.closing = true;
                Next::Done
            }
        }
    }

    pub(super) fn call_connection(
        &mut self,
        spec: &'static CommandSpec,
        handler: ConnectionFn,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Flow {
        let mark = out.len();
        // INFO and SAVE see what the commands before them in the batch have done.
        self.meter.publish();
        let mut context = ConnectionContext { session: &mut self.session, node: &self.dispatcher.node };
        let result = containment::run_connection_handler(spec, handler, &mut context, args, out);
        if std::mem::take(&mut self.session.reset) {
            self.end_transaction();
        }
        result.unwrap_or_else(|error| {
            out.truncate(mark);
            error.write(out);
            Flow::Done
        })
    }

    pub(super) async fn finish(&mut self, flow: Flow, out: &mut ReplyBuffer) {
        match flow {
            Flow::Done => {}
            Flow::Wait(reply) => {
                self.meter.stop();
                out.raw(&reply.await);
                if self.session.tracked.is_some() {
                    // CLIENT TRACKING may have been refused only now.
                    self.session.tracked = self.dispatcher.node.clients().tracking.reads_of(&self.session.client);
                }
            }
            Flow::Close => self.closing = true,
        }
    }
}
