//! The thread that pins and unpins host memory for one GPU. A chunk takes far longer to pin than to copy, so the copying thread must not
//! wait for that.

use std::io;
use std::sync::mpsc;

use crate::NearCores;
use crate::driver::Context;

/// Work for the thread. It gets no context if the driver refused one.
type Task = Box<dyn FnOnce(Option<&Context>) + Send>;

/// A handle to the thread, which ends when this is dropped. Its queue holds at most one task for each chunk and arena.
#[derive(Debug)]
pub(crate) struct Pinner(mpsc::Sender<Task>);

impl Pinner {
    /// Starts the thread on `cores`, since pinning is the first touch of a page, which may decide its NUMA node.
    pub(crate) fn start(ordinal: u32, cores: Option<NearCores>) -> io::Result<Self> {
        let (sender, tasks) = mpsc::channel::<Task>();
        let thread = std::thread::Builder::new().name(format!("pin-{ordinal}"));
        thread.spawn(move || {
            cores.as_ref().map(NearCores::bind_thread);
            let mut context = None;
            for task in tasks {
                context = context.or_else(|| Context::attach(ordinal).ok());
                task(context.as_ref());
            }
        })?;
        Ok(Self(sender))
    }

    pub(crate) fn run(&self, task: impl FnOnce(Option<&Context>) + Send + 'static) {
        // The thread outlives this handle.
        drop(self.0.send(Box::new(task)));
    }
}
