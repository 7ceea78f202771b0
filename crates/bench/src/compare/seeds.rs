//! Preloaded data directories (seeds). Each is built once, and runs start from copies of it.
//!
//! Go etcd takes minutes to write half a million revisions, and one benchmark needs them for ten runs. A seed is the data directory of a server that was loaded and then stopped. It is deleted when the comparison ends.

use super::rows::State;
use super::server::{Place, Running, Side};
use std::io;
use std::time::Instant;

/// The preloaded data directory for one server and one dataset.
#[derive(Debug)]
struct Seed {
    side: Side,
    state: State,
    /// The stopped server, which owns the data directory.
    server: Running,
}

/// A cache of preloaded data directories.
#[derive(Debug, Default)]
pub struct Seeds(Vec<Seed>);

impl Seeds {
    /// Starts a server on a copy of the preloaded data for `state`. On first use, calls `load` on a fresh server to create that data.
    pub fn start(
        &mut self,
        side: &Side,
        state: State,
        place: &Place,
        load: impl FnOnce(&Running) -> io::Result<()>,
    ) -> io::Result<Running> {
        let known = self.0.iter().position(|seed| seed.state == state && seed.side == *side);
        let number = match known {
            Some(number) => number,
            None => {
                self.0.push(Seed::make(side, state, place, load)?);
                self.0.len() - 1
            }
        };
        self.0[number].server.copied()
    }
}

impl Seed {
    fn make(
        side: &Side,
        state: State,
        place: &Place,
        load: impl FnOnce(&Running) -> io::Result<()>,
    ) -> io::Result<Seed> {
        let State { keys, history } = state;
        let since = Instant::now();
        let mut server = Running::start(side, place, &format!("seed-{}-{keys}-{history}", side.name))?;
        load(&server)?;
        server.rest()?;
        errln!("preloaded {} with {keys} keys and {history} more revisions in {:.1} s", side.name, since.elapsed().as_secs_f64());
        Ok(Seed { side: side.clone(), state, server })
    }
}
