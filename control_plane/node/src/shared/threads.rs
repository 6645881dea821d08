//! Threads of their own for work that nothing else in the node may delay.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime that can be dropped inside another one.
pub struct Threads {
    runtime: Option<Runtime>,
    /// Spawns tasks there.
    pub handle: Handle,
}

impl Threads {
    /// Starts `count` threads.
    pub fn start(name: &str, count: usize) -> io::Result<Threads> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(Threads { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
