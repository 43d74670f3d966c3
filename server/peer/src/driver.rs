//! Runs a [`Connection`] on a socket: one task reads and answers, one writes, and one is the timer.

use super::PeerService;
use super::answers::{Answers, ReplyTo, Request};
use super::bulk;
use super::connection::Connection;
use super::frame::{self, Frame, FrameType, MalformedFrame};
use super::handshake::PeerIdentity;
use crate::tls::Stream;
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The most requests that are served together, and so between two checks that the peer reads the replies.
const GROUP_MAX: usize = 16;
/// The most such groups, and request bytes, that are served before Raft's messages and other tasks get their turn.
const TURN_GROUPS_MAX: usize = 16;
const TURN_BYTES_MAX: usize = 256 * 1024;

/// Reads and writes `stream` until either side closes.
pub(super) async fn run(
    connection: Arc<Connection>,
    stream: Stream,
    from: PeerIdentity,
    service: Arc<dyn PeerService>,
) {
    let (read, write) = stream.into_halves();
    let writer = tokio::spawn(write_all(Arc::clone(&connection), write));
    tokio::spawn(Arc::clone(&connection).run_timer());
    let answers = Answers::new(Arc::clone(&connection));
    let mut receiver = Receiver { connection, from: Arc::new(from), service, answers, held: VecDeque::new() };
    if let Err(error) = receiver.read_all(read).await {
        larder_base::debug!(%error, "peer connection failed");
    }
    drop(receiver);
    let _ = writer.await;
}

async fn write_all(connection: Arc<Connection>, mut write: Box<dyn AsyncWrite + Send + Unpin>) {
    let mut out = BytesMut::new();
    while connection.until_pressing().await {
        // Let every group and connection that is ready add its frames: one system call for all. Between the parts of a
        // long message, this also keeps other tasks running.
        tokio::task::yield_now().await;
        let (counted, part) = connection.take_output(&mut out);
        let mut result = write.write_all(&out).await;
        if let (Ok(()), Some(part)) = (&result, &part) {
            result = write.write_all(part).await;
        }
        // Over TLS, the last records may still wait for room.
        if result.is_err() || write.flush().await.is_err() {
            return connection.close();
        }
        connection.note_written(counted + part.as_ref().map_or(0, Bytes::len));
        out.clear();
        if out.capacity() > 4 * 1024 * 1024 {
            out = BytesMut::new();
        }
    }
}

/// The receiving side of a connection, which it closes when it is dropped.
struct Receiver {
    connection: Arc<Connection>,
    from: Arc<PeerIdentity>,
    service: Arc<dyn PeerService>,
    answers: Answers,
    /// Requests that are served in groups, once there is room for their replies.
    held: VecDeque<Request>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.connection.close();
        self.answers.detach();
    }
}

impl Receiver {
    async fn read_all(&mut self, mut read: Box<dyn AsyncRead + Send + Unpin>) -> io::Result<()> {
        let (mut buffer, mut bulk) = (BytesMut::with_capacity(64 * 1024), bulk::Inbox::default());
        loop {
            buffer.reserve(16 * 1024);
            // Once a new connection has replaced this one, nothing more must be delivered from it.
            let more = poll_fn(|context| match self.poll_serve(context) {
                Some(()) => pin!(read.read_buf(&mut buffer)).poll(context),
                None => Poll::Ready(Ok(0)),
            });
            if more.await? == 0 {
                return Ok(());
            }
            while let Some(mut frame) = frame::read(&mut buffer).map_err(io::Error::other)? {
                if frame.kind == FrameType::Part {
                    let whole = bulk.take(frame.id, frame.body).map_err(io::Error::other)?;
                    // Many parts in a row must not hold up other tasks on this core: a socket that always has more to
                    // read lets a task go on for 128 reads.
                    tokio::task::yield_now().await;
                    let Some(whole) = whole else { continue };
                    frame = whole;
                }
                self.receive(frame).map_err(io::Error::other)?;
            }
        }
    }

    fn receive(&mut self, Frame { kind, service, id, body }: Frame) -> Result<(), MalformedFrame> {
        self.connection.traffic.received.add(1);
        let to = ReplyTo { service, id, is_batched: kind == FrameType::BatchedRequest };
        match kind {
            FrameType::Part => return Err(MalformedFrame),
            FrameType::Response => self.connection.complete(id, Ok(body)),
            FrameType::OneWay => self.service.on_message(&self.from, service, body),
            _ if self.service.serves_in_groups(service) => self.held.push_back(Request { to, body }),
            _ => self.answers.later(to, self.service.call(&self.from, service, body)),
        }
        Ok(())
    }

    /// Serves the requests that it can, and sends the replies that are ready. `None` if the connection is closed.
    fn poll_serve(&mut self, context: &mut Context<'_>) -> Option<()> {
        let (mut groups, mut bytes) = (0, 0);
        while self.connection.has_room(context.waker())? && !self.held.is_empty() {
            if groups == TURN_GROUPS_MAX || bytes > TURN_BYTES_MAX {
                context.waker().wake_by_ref();
                break;
            }
            let mut group = self.held.drain(..self.held.len().min(GROUP_MAX)).inspect(|it| bytes += it.body.len());
            self.service.serve_group(&self.from, &mut group, &mut self.answers);
            groups += 1;
        }
        let _ = self.answers.poll_all(context);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::{ANSWER_BYTES_MAX, Urgency};
    use crate::{CallError, Traffic};
    use futures::future::{BoxFuture, join_all};
    use larder_base::env::Env;
    use larder_base::ids::NodeNo;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;
    use tokio::net::TcpStream;

    const ECHO: u8 = 1;
    const SILENT: u8 = 9;
    /// Served in groups, with a reply of a mebibyte.
    const LARGE: u8 = 3;
    const LONG: Duration = Duration::from_secs(60);
    static A: Bytes = Bytes::from_static(b"a");

    /// Counts the requests for `LARGE`.
    #[derive(Default)]
    struct Service(AtomicUsize);

    impl PeerService for Service {
        fn call(&self, _: &Arc<PeerIdentity>, service: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
            Box::pin(async move { if service == SILENT { std::future::pending().await } else { body } })
        }

        fn serves_in_groups(&self, service: u8) -> bool {
            service == LARGE
        }

        fn serve_group(&self, _: &PeerIdentity, requests: &mut dyn Iterator<Item = Request>, answers: &mut Answers) {
            for request in requests {
                self.0.fetch_add(1, Ordering::Relaxed);
                answers.now(request.to, &Bytes::from(vec![0; 1 << 20]));
            }
        }

        fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
            Ok(())
        }
    }

    /// Two ends of one stream.
    async fn streams() -> (TcpStream, TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap());
        let (dialed, accepted) = tokio::join!(dialed, listener.accept());
        (dialed.unwrap(), accepted.unwrap().0)
    }

    fn start(stream: TcpStream, service: Arc<Service>) -> Arc<Connection> {
        let connection = Connection::new(Env::default(), Arc::default());
        let from = PeerIdentity { no: NodeNo(1), ..PeerIdentity::default() };
        tokio::spawn(run(Arc::clone(&connection), stream.into(), from, service));
        connection
    }

    async fn pair() -> (Arc<Connection>, Arc<Connection>) {
        let (near, far) = streams().await;
        (start(near, Arc::default()), start(far, Arc::default()))
    }

    fn call(connection: &Arc<Connection>, service: u8, body: &Bytes, urgency: Urgency) -> crate::Call {
        Arc::clone(connection).call(service, body, urgency, LONG).unwrap()
    }

    #[tokio::test]
    async fn long_messages_come_back_and_short_ones_overtake_them() {
        let (near, far) = pair().await;
        let long = Bytes::from(vec![7; 20 * 1024 * 1024]);
        let slow = call(&near, ECHO, &long, Urgency::Now);
        assert_eq!(call(&near, ECHO, &A, Urgency::Now).await.unwrap(), A);
        assert!(near.unsent_bytes() > 0, "the long one was not under way any more");
        assert_eq!(slow.await.unwrap(), long);
        assert_eq!([near, far].map(|end| end.unsent_bytes()), [0, 0]);
    }

    #[tokio::test]
    async fn the_requests_of_a_turn_share_a_write_and_so_do_their_replies() {
        for urgency in [Urgency::Now, Urgency::Batched] {
            let (near, far) = pair().await;
            let calls = (0..12u8).map(|number| call(&near, ECHO, &Bytes::copy_from_slice(&[number]), urgency));
            for (number, answer) in join_all(calls).await.into_iter().enumerate() {
                assert_eq!(answer.unwrap()[..], [number as u8]);
            }
            let counts = |traffic: &Traffic| (traffic.messages(), traffic.received());
            assert_eq!((counts(&near.traffic), counts(&far.traffic)), ((12, 12), (12, 12)));
            assert_eq!(near.traffic.writes(), 1);
            // All arrive at once, unless the kernel cuts the stream.
            assert!(far.traffic.writes() <= 2, "{}", far.traffic.writes());
        }
    }

    #[tokio::test]
    async fn an_answer_that_does_not_come_holds_up_no_other_and_times_out() {
        for urgency in [Urgency::Now, Urgency::Batched] {
            let (near, far) = pair().await;
            let patient = call(&near, SILENT, &A, urgency);
            assert_eq!(call(&near, ECHO, &A, urgency).await.unwrap(), A);
            let brief = Arc::clone(&near).call(SILENT, &A, urgency, Duration::from_millis(1)).unwrap();
            assert_eq!(brief.await, Err(CallError::Timeout));
            far.close();
            assert_eq!(patient.await, Err(CallError::Lost));
            assert_eq!(near.call(ECHO, &A, urgency, LONG).err(), Some(CallError::NotSent));
        }
    }

    #[tokio::test]
    async fn a_request_that_is_withdrawn_makes_room() {
        struct Woken(AtomicUsize);
        impl std::task::Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let (connection, woken) = (Connection::new(Env::default(), Arc::default()), Arc::new(Woken(0.into())));
        let (long, waker) =
            (call(&connection, ECHO, &vec![0; ANSWER_BYTES_MAX].into(), Urgency::Now), Arc::clone(&woken).into());
        assert_eq!(connection.has_room(&waker), Some(false));
        drop(long);
        assert_eq!((woken.0.load(Ordering::Relaxed), connection.has_room(&waker)), (1, Some(true)));
    }

    #[tokio::test]
    async fn replies_to_a_peer_that_does_not_read_take_bounded_memory() {
        const REQUESTS: usize = 200;
        let ((mut peer, stream), service) = (streams().await, Arc::new(Service::default()));
        let far = start(stream, Arc::clone(&service));
        let mut wire = BytesMut::new();
        (0..REQUESTS as u64).for_each(|id| frame::write(&mut wire, FrameType::Request, LARGE, id, &A).unwrap());
        peer.write_all(&wire).await.unwrap();
        while far.traffic.received() < REQUESTS as u64 {
            tokio::task::yield_now().await;
        }
        for _ in 0..10 * REQUESTS {
            tokio::task::yield_now().await;
            assert!(far.unsent_bytes() <= ANSWER_BYTES_MAX + (GROUP_MAX << 20));
        }
        assert!(service.0.load(Ordering::Relaxed) < REQUESTS);
        tokio::io::copy(&mut peer.take((REQUESTS << 20) as u64), &mut tokio::io::sink()).await.unwrap();
        assert_eq!(service.0.load(Ordering::Relaxed), REQUESTS);
    }
}
