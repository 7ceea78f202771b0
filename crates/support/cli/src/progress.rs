//! Progress bars on standard error. They are drawn only on a terminal, because scripts may parse
//! the output, and are erased when dropped.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use std::time::Duration;

/// Time between two redraws.
pub const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A progress bar, or a spinner if the total is unknown.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    fn new(message: String, template: &str, total: u64) -> Progress {
        let target = if crate::advice::is_enabled() {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let bar = ProgressBar::with_draw_target(Some(total), target)
            .with_style(ProgressStyle::with_template(template).expect("the templates are valid"))
            .with_message(message)
            .with_finish(ProgressFinish::AndClear);

        if !bar.is_hidden() {
            bar.tick();
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Progress(bar)
    }

    /// Shows a spinner and the elapsed time.
    pub fn spinner(message: impl Into<String>) -> Progress {
        Progress::new(message.into(), "{spinner} {msg} ({elapsed})", 0)
    }

    /// Shows a bar for `total` bytes.
    pub fn bytes(message: &str, total: u64) -> Progress {
        let template = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}, {percent}%";
        Progress::new(message.into(), template, total)
    }

    /// Shows a bar for `total` items.
    pub fn items(message: &str, total: u64) -> Progress {
        Progress::new(message.into(), "{msg} {wide_bar} {pos} of {len}, {percent}%", total)
    }

    /// Adds `amount` bytes or items to the progress.
    pub fn advance(&self, amount: usize) {
        self.0.inc(amount as u64);
    }

    /// Sets the progress to `done` bytes or items.
    pub fn set(&self, done: u64) {
        self.0.set_position(done);
    }

    pub fn set_message(&self, message: String) {
        self.0.set_message(message);
    }

    /// Hides the bar while `print` runs.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.0.suspend(print)
    }
}
