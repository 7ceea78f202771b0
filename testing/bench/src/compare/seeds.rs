//! Preloaded data directories (seeds). Each is built once, and runs start from copies of it.
//!
//! Go etcd takes minutes to write half a million revisions, and one benchmark needs them for ten
//! runs. A seed is the data directory of a server that was loaded and then stopped. It is deleted
//! when the comparison ends.

use super::rows::Dataset;
use super::server::{RunningServer, ServerEnv, ServerSpec};
use std::io;
use std::time::Instant;

/// The preloaded data directory for one server and one dataset.
#[derive(Debug)]
struct Seed {
    spec: ServerSpec,
    state: Dataset,
    /// The stopped server, which owns the data directory.
    server: RunningServer,
}

/// A cache of preloaded data directories.
#[derive(Debug, Default)]
pub struct Seeds(Vec<Seed>);

impl Seeds {
    /// Starts a server on a copy of the preloaded data for `state`. On first use, calls `load` on a
    /// fresh server to create that data.
    pub fn start(
        &mut self,
        spec: &ServerSpec,
        state: Dataset,
        env: &ServerEnv,
        load: impl FnOnce(&RunningServer) -> io::Result<()>,
    ) -> io::Result<RunningServer> {
        let cached = self.0.iter().position(|seed| seed.state == state && seed.spec == *spec);
        let index = match cached {
            Some(index) => index,
            None => {
                self.0.push(Seed::build(spec, state, env, load)?);
                self.0.len() - 1
            }
        };
        self.0[index].server.start_copy()
    }
}

impl Seed {
    fn build(
        spec: &ServerSpec,
        state: Dataset,
        env: &ServerEnv,
        load: impl FnOnce(&RunningServer) -> io::Result<()>,
    ) -> io::Result<Seed> {
        let Dataset { keys, history } = state;
        let started = Instant::now();
        let mut server =
            RunningServer::start(spec, env, &format!("seed-{}-{keys}-{history}", spec.name))?;
        load(&server)?;
        server.shutdown()?;
        errln!(
            "preloaded {} with {keys} keys and {history} more revisions in {:.1} s",
            spec.name,
            started.elapsed().as_secs_f64()
        );
        Ok(Seed { spec: spec.clone(), state, server })
    }
}
