//! The async runtime of a command.

/// A runtime on the calling thread that does not wait for blocking calls when it is dropped.
///
/// Tokio's would wait for a name lookup, which cannot be canceled. With a silent DNS server, the
/// command would then outlast its timeout.
pub struct Runtime(Option<tokio::runtime::Runtime>);

impl Runtime {
    /// Creates a runtime with I/O and timers.
    ///
    /// # Errors
    /// The process is out of file descriptors or memory.
    pub fn new() -> std::io::Result<Runtime> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Runtime(Some(runtime)))
    }

    /// Runs `future` to completion.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.as_ref().expect("only `drop` takes the runtime").block_on(future)
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
