//! The clients of a file: whether one is alive, and how it is notified that a key was handed over to it.
//!
//! Each client has two files beside the database. It holds `flock(2)` on the file named by its id from before anything refers to
//! that id. The kernel releases the lock when the last descriptor is closed, however the process ends, and across pid namespaces.
//! A process id would not do: it is reused, and means nothing in another namespace. The other file is a pipe, which carries the
//! notifications of hand-overs.
//!
//! When a `flock(2)` lock is released, the kernel wakes only threads that block on it. That would take one thread per holder,
//! which could not be cancelled when the waiter leaves. So while this client has waiters, one thread tries the locks of their
//! blockers every 20 ms: three system calls each, no database access, and no work at all without waiters.

use std::collections::{BTreeSet, HashMap};
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, FileType, FlockOperation, Mode, OFlags, flock, mknodat, open};
use rustix::io::{Errno, retry_on_intr};
use tokio::sync::oneshot;

use super::worker::Queue;
use crate::background::Background;
use crate::engine::{Grant, Wake, hand_over};
use crate::key::{Key, Owner};

/// How many entries a sweep looks at.
const SWEEP: usize = 4096;
/// How many ids a new client tries: a try fails if a sweep inspects the file before it is locked.
const TRIES: usize = 64;
/// How often the holders' processes are checked while this client waits for them.
const LOOK: Duration = Duration::from_millis(20);
/// The longest line in a pipe, which is written whole or not at all.
const LINE: usize = 4096;

/// The random id of a client. Never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct ClientId(pub(super) u128);

impl ClientId {
    pub(super) fn name(self) -> String {
        format!("{:032x}", self.0)
    }
}

/// This client.
pub(super) struct Me {
    pub(super) id: ClientId,
    pub(super) folder: Folder,
    pub(super) host: String,
}

/// The folder of a database's clients: `PATH.clients`. Its files get the database's permissions, as SQLite's own do: otherwise a
/// user could neither detect that another user's client is dead nor notify it.
#[derive(Clone, Debug)]
pub(super) struct Folder {
    path: PathBuf,
    /// The database's mode and group.
    mode: u32,
    group: u32,
}

/// The name of a file beside the database.
pub(super) fn beside(database: &Path, end: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(end);
    PathBuf::from(name)
}

impl Folder {
    /// Creates the folder if it is missing. Also returns it as an open file, on which clients queue for their turn to write.
    pub(super) fn open(database: &Path) -> io::Result<(Folder, File)> {
        let like = std::fs::metadata(database)?;
        let (path, mode) = (beside(database, ".clients"), like.mode() & 0o666);
        let folder = Folder { path: path.clone(), mode, group: like.gid() };
        match std::fs::create_dir(&path) {
            // Add search permission wherever there is read permission.
            Ok(()) => folder.share(&path, mode | (mode & 0o444) >> 2),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            Err(error) => return Err(error),
        }
        Ok((folder, File::open(path)?))
    }

    /// Gives a new file the database's group and this mode. If that is not permitted, the file stays the user's own.
    fn share(&self, path: &Path, mode: u32) {
        let _ = std::os::unix::fs::chown(path, None, Some(self.group));
        let _ = std::fs::set_permissions(path, Permissions::from_mode(mode));
    }

    fn file(&self, id: ClientId) -> PathBuf {
        self.path.join(id.name())
    }

    fn wakes(&self, id: ClientId) -> PathBuf {
        self.path.join(format!("{}.wake", id.name()))
    }

    /// Registers a new client. Returns its id, and the file whose lock shows that it is alive.
    pub(super) fn register(&self, background: &Background) -> io::Result<(ClientId, OwnedFd)> {
        for _ in 0..TRIES {
            let id = ClientId(background.owner().id());
            let path = self.file(id);
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
            let file = open(&path, flags, Mode::from_raw_mode(0o666))?;
            // A sweep may inspect the file right now and take it for a dead client's.
            let mine = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
            let there = rustix::fs::stat(&path).is_ok_and(|there| {
                rustix::fs::fstat(&file)
                    .is_ok_and(|this| (this.st_dev, this.st_ino) == (there.st_dev, there.st_ino))
            });
            if mine && there {
                self.share(&path, self.mode);
                return Ok((id, file));
            }
            let _ = std::fs::remove_file(&path);
        }
        Err(io::Error::other("the client's file was taken away again and again"))
    }

    /// Whether a client is certainly dead: no process holds the lock of its file. If the file cannot be opened nothing is
    /// certain, and the term decides.
    pub(super) fn is_dead(&self, id: ClientId) -> bool {
        lock_if_dead(&self.file(id)).is_ok()
    }

    /// Whether another client may be alive. A client whose file cannot be opened counts as alive.
    pub(super) fn has_others(&self, me: ClientId) -> bool {
        let Ok(entries) = std::fs::read_dir(&self.path) else { return true };
        let is_client = |name: &str| name.len() == 32 && name != me.name();
        let mut others = entries.flatten().filter(|entry| entry.file_name().to_str().is_some_and(is_client));
        others.any(|entry| lock_if_dead(&entry.path()).is_err_and(|error| error != Errno::NOENT))
    }

    /// Creates a client's notification pipe. It is opened for reading and writing, so it never reaches end of file.
    pub(super) fn make_wakes(&self, id: ClientId) -> io::Result<OwnedFd> {
        let path = self.wakes(id);
        match mknodat(CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o666), 0) {
            Ok(()) => self.share(&path, self.mode),
            // The id is ours alone, so the pipe is left from an earlier call that failed later on.
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(open(&path, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Opens another client's pipe for writing.
    pub(super) fn open_pipe(&self, id: ClientId) -> Result<OwnedFd, Errno> {
        open(self.wakes(id), OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
    }

    /// Removes the files of a dead client that has no rows in the database any more.
    pub(super) fn remove(&self, id: ClientId) {
        // Locked until removed: a client that is just being created looks dead, and must not lose its file once it is alive.
        if let Ok(_locked) = lock_if_dead(&self.file(id)) {
            self.forget(id);
        }
    }

    /// Removes the files of a client that has no rows in the database and never will, even while a copy of its liveness file is
    /// open.
    pub(super) fn forget(&self, id: ClientId) {
        // The lock file last: as long as it exists, other clients can still detect that this one is dead.
        let _ = std::fs::remove_file(self.wakes(id));
        let _ = std::fs::remove_file(self.file(id));
    }

    /// Clients that died and left their files. Pipes without a client are removed on the way.
    pub(super) fn dead(&self) -> Vec<ClientId> {
        let Ok(entries) = std::fs::read_dir(&self.path) else { return Vec::new() };
        let mut dead = Vec::new();
        for entry in entries.take(SWEEP).flatten() {
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            let id = |text: &str| (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok()).flatten();
            if let Some(owner) = name.strip_suffix(".wake").and_then(id) {
                // Its client locked its own file before it made this, and no id is used twice.
                if matches!(self.file(ClientId(owner)).try_exists(), Ok(false)) {
                    let _ = std::fs::remove_file(entry.path());
                }
            } else if let Some(id) = id(name).map(ClientId)
                && self.is_dead(id)
            {
                dead.push(id);
            }
        }
        dead
    }
}

/// Opens and locks a client's file, which succeeds only if that client is dead.
fn lock_if_dead(path: &Path) -> Result<OwnedFd, Errno> {
    let file = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file)
}

/// A client's turn to write, among all processes: first come, first served, which the database's own lock is not. It only adds
/// fairness; if it fails, the database's lock still excludes.
pub(super) struct Turn(Arc<File>);

impl Turn {
    pub(super) fn wait(turnstile: &Arc<File>) -> Turn {
        let _ = retry_on_intr(|| flock(turnstile, FlockOperation::LockExclusive));
        Turn(turnstile.clone())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// The waiters of a client, and what its threads share.
pub(super) struct Wakes {
    pub(super) me: Me,
    pub(super) queue: Queue,
    waiters: Mutex<HashMap<Owner, Waiter>>,
    /// Whether the thread polls for the death of clients. Changed under the lock of `waiters`.
    looks: AtomicBool,
    /// This client's own pipe, created for its first waiter.
    pipe: Mutex<Option<Arc<OwnedFd>>>,
}

#[derive(Default)]
struct Waiter {
    /// More than one after the same request came twice.
    mailboxes: Vec<oneshot::Sender<Grant>>,
    /// Clients whose death may admit a waiter.
    before: Vec<ClientId>,
}

impl Wakes {
    pub(super) fn new(me: Me) -> Wakes {
        let (waiters, looks, pipe) = Default::default();
        Wakes { me, queue: Queue::default(), waiters, looks, pipe }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Owner, Waiter>> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a waiter before its claim is sent, so that no notification is missed.
    pub(super) fn register(self: &Arc<Wakes>, key: &Key, owner: Owner) -> io::Result<Wake> {
        self.listen()?;
        let (sender, receiver) = oneshot::channel();
        self.lock().entry(owner).or_default().mailboxes.push(sender);
        let (wakes, key) = (self.clone(), key.clone());
        Ok(hand_over::wake(receiver, move |grant| match grant {
            Some(grant) => wakes.release_unwanted(&key, owner, grant.raw),
            None => wakes.forget_closed(owner),
        }))
    }

    /// Makes the pipe and starts its thread, the first time.
    fn listen(self: &Arc<Wakes>) -> io::Result<()> {
        let mut pipe = self.pipe.lock().unwrap_or_else(PoisonError::into_inner);
        if pipe.is_none() {
            let made = Arc::new(self.me.folder.make_wakes(self.me.id)?);
            let (wakes, reads) = (self.clone(), made.clone());
            std::thread::Builder::new().name("tenure-wakes".to_owned()).spawn(move || wakes.run(&reads))?;
            *pipe = Some(made);
        }
        Ok(())
    }

    /// Wakes the thread so that it rereads its state.
    pub(super) fn nudge(&self) {
        if let Some(pipe) = &*self.pipe.lock().unwrap_or_else(PoisonError::into_inner) {
            let _ = rustix::io::write(pipe, b"\n");
        }
    }

    /// Sets the clients that block a waiter, from the last reply.
    pub(super) fn watch(&self, owner: Owner, before: Vec<ClientId>) {
        let mut waiters = self.lock();
        let Some(waiter) = waiters.get_mut(&owner) else { return };
        let begins = !before.is_empty() && !self.looks.swap(true, Ordering::Relaxed);
        waiter.before = before;
        drop(waiters);
        if begins {
            self.nudge();
        }
    }

    pub(super) fn forget(&self, owner: Owner) {
        // Dropped after the lock is released: dropping a mailbox wakes its receiver.
        let forgotten = self.lock().remove(&owner);
        drop(forgotten);
    }

    /// Removes the closed mailboxes of a waiter, and the waiter with the last one.
    fn forget_closed(&self, owner: Owner) {
        // Dropped after the lock is released, as in `forget`.
        let (mut closed, mut forgotten) = (Vec::new(), None);
        let mut waiters = self.lock();
        if let Some(waiter) = waiters.get_mut(&owner) {
            closed.extend(waiter.mailboxes.extract_if(.., |mailbox| mailbox.is_closed()));
            if waiter.mailboxes.is_empty() {
                forgotten = waiters.remove(&owner);
            }
        }
        drop(waiters);
        drop((closed, forgotten));
    }

    /// Notifies a waiter of this client. If no receiver is left, the grant is released.
    pub(super) fn deliver(&self, key: &Key, owner: Owner, grant: Grant) {
        let waiter = self.lock().remove(&owner);
        let mailboxes = waiter.map(|waiter| waiter.mailboxes).unwrap_or_default();
        if !mailboxes.into_iter().any(|mailbox| mailbox.send(grant).is_ok()) {
            self.release_unwanted(key, owner, grant.raw);
        }
    }

    fn release_unwanted(&self, key: &Key, owner: Owner, raw: u64) {
        let key = key.clone();
        // If the request cannot be queued, the client is closing, which ends all its holds.
        let _ = self.queue.submit(false, move |transaction| transaction.release_unwanted(&key, owner, raw));
    }

    /// Removes all that a client has, if it is dead. That notifies the waiters that are admitted, of whichever client.
    pub(super) fn bury(&self, client: ClientId) {
        // If the queue is already closed, the next client does this.
        let _ = self.queue.submit(false, move |transaction| transaction.bury_if_dead(client));
    }

    fn watched(&self) -> BTreeSet<ClientId> {
        let waiters = self.lock();
        let watched: BTreeSet<ClientId> =
            waiters.values().flat_map(|waiter| waiter.before.iter().copied()).collect();
        self.looks.store(!watched.is_empty(), Ordering::Relaxed);
        watched
    }

    fn run(&self, pipe: &OwnedFd) {
        let mut partial = Vec::new();
        while !self.queue.is_leaving() {
            let watched = self.watched();
            let patience = Timespec { tv_sec: 0, tv_nsec: i64::from(LOOK.subsec_nanos()) };
            let mut fds = [PollFd::new(pipe, PollFlags::IN)];
            // A signal ends the waiting early, which harms nothing.
            let _ = poll(&mut fds, (!watched.is_empty()).then_some(&patience));
            self.read(pipe, &mut partial);
            for client in watched.into_iter().filter(|client| self.me.folder.is_dead(*client)) {
                for waiter in self.lock().values_mut() {
                    waiter.before.retain(|watched| *watched != client);
                }
                self.bury(client);
            }
        }
    }

    /// Reads notifications from the pipe, and keeps an incomplete line in `partial`.
    fn read(&self, pipe: &OwnedFd, partial: &mut Vec<u8>) {
        let mut buffer = [0; LINE];
        while let Ok(count @ 1..) = rustix::io::read(pipe, &mut buffer) {
            partial.extend_from_slice(&buffer[..count]);
            while let Some(end) = partial.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = partial.drain(..=end).collect();
                if let Some((key, owner, grant)) = parse_line(&line[..end]) {
                    self.deliver(&key, owner, grant);
                }
            }
            if partial.len() > LINE {
                partial.clear();
            }
        }
    }
}

/// Notifies a waiter of another client. If the pipe is full, the waiter finds out when it refreshes its queue entry.
pub(super) fn notify(pipe: impl AsFd, key: &Key, owner: Owner, grant: Grant) {
    let line = format!("g1 {owner} {} {} {key}\n", grant.raw, grant.term.as_nanos());
    if let Err(error) = rustix::io::write(pipe, line.as_bytes()) {
        tracing::debug!(%key, %error, "a waiter could not be notified");
    }
}

/// A line in a pipe: `g1 <owner> <number> <term in ns> <key>`.
fn parse_line(line: &[u8]) -> Option<(Key, Owner, Grant)> {
    let mut words = std::str::from_utf8(line).ok()?.strip_prefix("g1 ")?.splitn(4, ' ');
    let owner = words.next()?.parse().ok()?;
    let raw = words.next()?.parse().ok()?;
    let term = Duration::from_nanos(words.next()?.parse().ok()?);
    let key = Key::new(words.next()?).ok()?;
    Some((key, owner, Grant { raw, term, made: false }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_line_of_a_pipe() {
        let key = Key::new("a key/with ä").unwrap();
        let grant = Grant { raw: 1_764_500_000_000_000, term: Duration::from_secs(3), made: false };
        let (read, write) = std::io::pipe().unwrap();
        notify(&write, &key, Owner::from_id(0xab), grant);
        let mut line = [0; 256];
        let count = rustix::io::read(&read, &mut line).unwrap();
        let line = &line[..count];
        assert_eq!(
            line,
            "g1 000000000000000000000000000000ab 1764500000000000 3000000000 a key/with ä\n".as_bytes()
        );
        assert_eq!(parse_line(&line[..count - 1]), Some((key, Owner::from_id(0xab), grant)));
        for bad in [
            "",
            "\n",
            "g1",
            "g1 ab 1 2 k",
            "g2 000000000000000000000000000000ab 1 2 k",
            "g1 000000000000000000000000000000ab 1 2 ",
        ] {
            assert_eq!(parse_line(bad.as_bytes()), None, "{bad}");
        }
    }
}
