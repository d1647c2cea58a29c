//! The log's output. A line goes straight to stderr until the node stops. Then a thread writes it, because the seal of the memory folder
//! must not wait for the disk or the pipe behind stderr.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// The most lines that wait for the thread. Later ones are dropped.
const LINES_MAX: usize = 4_096;
/// How long the process waits for those lines at its end.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<SyncSender<Message>> = OnceLock::new();

enum Message {
    Line(Vec<u8>),
    /// Its sender is dropped once the earlier lines are written.
    Flush(SyncSender<()>),
}

/// Writes each line of the log with one call.
pub(super) struct Output;

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => drop(queue.try_send(Message::Line(line.to_vec()))),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// From now on, logging never waits.
pub(crate) fn detach_log() {
    let (queue, messages) = sync_channel(LINES_MAX);
    let write = move || {
        for message in messages {
            match message {
                // There is nowhere to report a failure.
                Message::Line(line) => drop(io::stderr().write_all(&line)),
                Message::Flush(done) => drop(done),
            }
        }
    };
    if thread::Builder::new()
        .name("log".to_owned())
        .spawn(write)
        .is_ok()
    {
        QUEUE.get_or_init(|| queue);
    }
}

/// Waits a limited time for the lines that are not written yet.
pub(crate) fn flush_log() {
    let (done, written) = sync_channel(0);
    if let Some(queue) = QUEUE.get()
        && queue.try_send(Message::Flush(done)).is_ok()
    {
        let _late = written.recv_timeout(FLUSH_TIMEOUT);
    }
}
