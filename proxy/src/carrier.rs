//! Threads that do nothing but carry sessions. Logins, handshakes and requests over HTTP then delay
//! no query, and a query does not pay for tokio's timers and scheduler.
//!
//! A carrier runs futures. It polls one when a socket of that future is ready, or when another
//! thread wakes it. Timers and all other IO stay with the runtime that has started the carrier.

use std::cell::RefCell;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, eventfd};
use tokio::runtime::Handle;

/// Events that are taken from the kernel at a time.
const EVENTS_MAX: usize = 256;
/// A future that has read a socket this often without a pause lets the others go first.
const READS_MAX: usize = 8;
/// The data of the event that says that the inbox has messages.
const INBOX: u64 = u64::MAX;

thread_local! {
    /// Present on the threads of carriers.
    static SOCKETS: RefCell<Option<Sockets>> = const { RefCell::new(None) };
}

/// All carriers of a proxy.
pub struct Carriers {
    inboxes: Vec<Arc<Inbox>>,
    turn: AtomicUsize,
}

struct Inbox {
    messages: Mutex<Vec<Message>>,
    /// An eventfd.
    bell: OwnedFd,
}

enum Message {
    Run(BoxFuture<'static, ()>),
    Wake(Arc<FutureWaker>),
    End,
}

/// What the sockets on one carrier share.
pub struct Sockets {
    epoll: Arc<OwnedFd>,
    /// By file descriptor.
    inputs: Vec<Input>,
    /// The index of the future that is being polled.
    polled: usize,
    /// Whether one of its sockets is the reason for that.
    is_for_socket: bool,
    /// The socket of each read that it has made meanwhile.
    reads: Vec<RawFd>,
}

/// What a read of a socket would find.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Nothing,
    PerhapsBytes,
    /// Its end, perhaps after some bytes. No further event will tell of that.
    End,
}

impl Carriers {
    /// Starts `count` threads, which use the runtime of the caller.
    pub fn start(count: usize) -> io::Result<Carriers> {
        let start = |_| {
            let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
            let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            epoll::add(&epoll, &bell, EventData::new_u64(INBOX), EventFlags::IN)?;

            let inbox = Arc::new(Inbox { messages: Mutex::default(), bell });
            let carrier = Carrier { inbox: inbox.clone(), futures: Vec::new(), free: Vec::new() };
            let runtime = Handle::current();
            std::thread::Builder::new().name("carrier".into()).spawn(move || {
                let _entered = runtime.enter();
                carrier.run(Arc::new(epoll));
            })?;
            Ok(inbox)
        };
        let inboxes = (0..count.max(1)).map(start).collect::<io::Result<_>>()?;
        Ok(Carriers { inboxes, turn: AtomicUsize::new(0) })
    }

    /// Runs `session` on one of them. A panic ends only that session.
    pub fn spawn(&self, session: impl Future<Output = ()> + Send + 'static) {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % self.inboxes.len();
        let session = AssertUnwindSafe(session).catch_unwind().map(drop);
        self.inboxes[turn].send(Message::Run(session.boxed()));
    }

    /// Ends the threads, and their sessions.
    pub fn end(&self) {
        self.inboxes.iter().for_each(|inbox| inbox.send(Message::End));
    }
}

impl Inbox {
    fn send(&self, message: Message) {
        self.messages.lock().push(message);
        // This fails only if the bell has been rung 2^64 times.
        let _ = rustix::io::write(&self.bell, &1_u64.to_ne_bytes());
    }

    fn take(&self) -> Vec<Message> {
        // First, so that a message which is not taken now rings again.
        let _ = rustix::io::read(&self.bell, &mut [0; 8]);
        std::mem::take(&mut self.messages.lock())
    }
}

struct FutureWaker {
    inbox: Arc<Inbox>,
    index: usize,
    /// The inbox has its message. A second one would give the future two turns in each round.
    is_queued: AtomicBool,
}

impl Wake for FutureWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.inbox.send(Message::Wake(self.clone()));
        }
    }
}

/// One thread. An event for a future that has ended may reach its successor at the same index,
/// which is then polled for nothing.
struct Carrier {
    inbox: Arc<Inbox>,
    futures: Vec<Option<(BoxFuture<'static, ()>, Waker)>>,
    /// The indexes that have none.
    free: Vec<usize>,
}

impl Carrier {
    fn run(mut self, epoll: Arc<OwnedFd>) {
        let (inputs, reads) = Default::default();
        SOCKETS.set(Some(Sockets {
            epoll: epoll.clone(),
            inputs,
            polled: 0,
            is_for_socket: false,
            reads,
        }));
        let mut space = [MaybeUninit::uninit(); EVENTS_MAX];
        loop {
            // Only a signal makes this fail.
            let Ok((events, _)) = epoll::wait(&epoll, &mut space, None) else { continue };
            for event in events {
                match event.data.u64() {
                    INBOX if self.read_inbox() => {}
                    INBOX => return,
                    data => {
                        with_sockets(|sockets| sockets.note(data as u32 as usize, event.flags));
                        self.poll((data >> 32) as usize, true);
                    }
                }
            }
        }
    }

    /// Returns whether the thread goes on.
    fn read_inbox(&mut self) -> bool {
        for message in self.inbox.take() {
            match message {
                Message::Run(future) => {
                    let index = self.free.pop().unwrap_or_else(|| {
                        self.futures.push(None);
                        self.futures.len() - 1
                    });
                    let inbox = self.inbox.clone();
                    let is_queued = AtomicBool::new(false);
                    let waker = Arc::new(FutureWaker { inbox, index, is_queued });
                    self.futures[index] = Some((future, waker.into()));
                    self.poll(index, false);
                }
                Message::Wake(waker) => {
                    waker.is_queued.swap(false, Ordering::AcqRel);
                    self.poll(waker.index, false);
                }
                Message::End => return false,
            }
        }
        true
    }

    fn poll(&mut self, index: usize, is_for_socket: bool) {
        let Some((future, waker)) = &mut self.futures[index] else { return };
        with_sockets(|sockets| {
            (sockets.polled, sockets.is_for_socket) = (index, is_for_socket);
            sockets.reads.clear();
        });
        if future.poll_unpin(&mut Context::from_waker(waker)).is_ready() {
            self.futures[index] = None;
            self.free.push(index);
        }
    }
}

/// Calls `act` if this thread is a carrier's.
pub fn with_sockets<T>(act: impl FnOnce(&mut Sockets) -> T) -> Option<T> {
    SOCKETS.with_borrow_mut(|sockets| sockets.as_mut().map(act))
}

/// Whether the present future is polled for one of its sockets. If it was woken too, it gets
/// another turn for that.
pub fn is_turn_for_socket() -> bool {
    with_sockets(|sockets| sockets.is_for_socket) == Some(true)
}

impl Sockets {
    /// From now on, input at `socket` has the present future polled. Closing the socket ends that.
    pub fn watch(&mut self, socket: &OwnedFd) -> io::Result<()> {
        let at = socket.as_raw_fd() as usize;
        self.inputs.resize(self.inputs.len().max(at + 1), Input::Nothing);
        self.inputs[at] = Input::PerhapsBytes;
        let (data, flags) = self.interest(socket);
        Ok(epoll::add(&self.epoll, socket, data, flags)?)
    }

    /// So does room for writing.
    pub fn watch_room(&self, socket: &OwnedFd) -> io::Result<()> {
        let (data, flags) = self.interest(socket);
        Ok(epoll::modify(&self.epoll, socket, data, flags | EventFlags::OUT)?)
    }

    fn interest(&self, socket: &OwnedFd) -> (EventData, EventFlags) {
        let data = EventData::new_u64((self.polled as u64) << 32 | socket.as_raw_fd() as u64);
        (data, EventFlags::IN | EventFlags::RDHUP | EventFlags::ET)
    }

    fn note(&mut self, at: usize, flags: EventFlags) {
        if flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
            self.inputs[at] = Input::End;
        } else if flags.contains(EventFlags::IN) && self.inputs[at] == Input::Nothing {
            self.inputs[at] = Input::PerhapsBytes;
        }
    }

    /// Whether `socket` is to be read now. If not, the future is polled again when it is.
    pub fn may_read(&mut self, socket: &OwnedFd, context: &Context<'_>) -> bool {
        let own = socket.as_raw_fd();
        if self.inputs[own as usize] == Input::Nothing {
            return false;
        }
        if self.reads.iter().filter(|other| **other == own).count() >= READS_MAX {
            context.waker().wake_by_ref();
            return false;
        }
        self.reads.push(own);
        true
    }

    /// Notes that a read has left no bytes in `socket`.
    pub fn note_empty(&mut self, socket: &OwnedFd) {
        let input = &mut self.inputs[socket.as_raw_fd() as usize];
        if *input == Input::PerhapsBytes {
            *input = Input::Nothing;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    #[tokio::test]
    async fn a_future_that_is_woken_twice_gets_one_turn() {
        let carriers = Carriers::start(1).unwrap();
        let turns = Arc::new(AtomicUsize::new(0));
        let counted = turns.clone();
        let (done, outcome) = tokio::sync::oneshot::channel();
        carriers.spawn(async move {
            let mut rounds = 0..10;
            let mut wake = |context: &mut Context<'_>| {
                counted.fetch_add(1, Ordering::Relaxed);
                rounds.next();
                (0..2).for_each(|_| context.waker().wake_by_ref());
                if rounds.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            };
            poll_fn(&mut wake).await;
            // Wakes that are left over would poll this.
            let mut sleeping = Box::pin(tokio::time::sleep(std::time::Duration::from_millis(200)));
            poll_fn(|context| {
                counted.fetch_add(1, Ordering::Relaxed);
                sleeping.poll_unpin(context)
            })
            .await;
            done.send(()).unwrap();
        });

        outcome.await.unwrap();
        // Ten rounds, the start of the sleep, the last round's wake, and the end of the sleep.
        assert!(turns.load(Ordering::Relaxed) <= 13, "{turns:?}");
    }
}
