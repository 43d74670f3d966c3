//! Completes commands: writes and counts their errors, and applies CLIENT REPLY.

use super::ClientExecutor;
use larder_dispatch::rejection::Rejection;
use larder_engine::spec::Prepares;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, ReplyBuffer};

impl ClientExecutor {
    /// Answers a command that was refused before anything was done. In a transaction, EXEC will fail, too.
    pub(super) fn refuse(&mut self, rejection: &Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        if let Some(transaction) = &mut self.transaction {
            transaction.aborted = true;
        }
        self.write_error(rejection, args, out);
    }

    /// Answers a command that was discarded as it arrived, since there is no memory for it.
    pub fn refuse_discarded(&mut self, out: &mut ReplyBuffer) {
        let mark = out.len();
        self.refuse(&Rejection::OutOfMemory, Args::new(&[], &[]), out);
        self.end_command(mark, out);
    }

    /// Writes and counts the error of a command that had begun.
    pub(super) fn fail(&self, entry: &CommandEntry, rejection: &Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        let mark = out.len();
        rejection.write(args, out);
        self.meter.answered(entry.index, &out.as_slice()[mark..]);
    }

    /// Counts the reply of the last command, which begins at `mark`.
    pub(super) fn answered_late(&self, mark: usize, out: &ReplyBuffer) {
        if let Some(entry) = self.last {
            self.meter.answered(entry.index, &out.as_slice()[mark..]);
        }
    }

    /// Writes and counts an error that dispatch itself found, before the command began.
    pub(super) fn write_error(&self, rejection: &Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        let mark = out.len();
        rejection.write(args, out);
        self.meter.error(&out.as_slice()[mark + 1..]);
    }

    /// Ends a command. Removes its reply, which begins at `mark`, if CLIENT REPLY says so, and ends SKIP and ASKING,
    /// which hold for one command.
    pub(super) fn end_command(&mut self, mark: usize, out: &mut ReplyBuffer) {
        if !self.session.reply_mode.is_on() {
            if !std::mem::take(&mut self.session.pushes) {
                self.drop_silenced_reply(mark, out);
            }
            self.session.reply_mode.end_command();
        }
        if self.session.asking
            && self.transaction.is_none()
            && self.last.is_none_or(|last| last.spec.prepares != Prepares::Asking)
        {
            self.session.asking = false;
        }
    }

    /// Removes the output from `mark` on if CLIENT REPLY turned replies off.
    pub(super) fn drop_silenced_reply(&self, mark: usize, out: &mut ReplyBuffer) {
        if self.session.reply_mode.is_silent() {
            out.truncate(mark);
        }
    }
}
