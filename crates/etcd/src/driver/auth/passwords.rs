//! Thread pool for CPU-heavy authentication work: bcrypt and JWT signatures.
//!
//! The threads run at normal priority because a client waits for every job, and a lower priority would also yield the CPU
//! to unrelated processes on the host. Callers wait for a thread in their own tasks, so a canceled call leaves nothing queued.

use super::super::spawn;
use crossbeam_channel::{Sender, unbounded};
use server::Fatal;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

/// bcrypt's costs.
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;
const COST_DEFAULT: u32 = 10;
/// bcrypt looks at no more.
const PASSWORD_MAX: usize = 72;

type Job = Box<dyn FnOnce() + Send>;

/// The pool.
pub struct Passwords {
    jobs: Sender<Job>,
    /// Bounds `jobs`. There are two permits per thread, so that a thread finds its next job without waiting.
    permits: Arc<Semaphore>,
    cost: u32,
}

impl Passwords {
    /// Starts the threads.
    ///
    /// # Errors
    /// The operating system gave none.
    pub fn start(cost: u64) -> Result<Passwords, Fatal> {
        let valid = u32::try_from(cost).ok().filter(|_| COSTS.contains(&cost));
        if valid.is_none() {
            warn!("given-cost" = cost, "use default bcrypt cost instead of the invalid given cost");
        }
        let (jobs, queue) = unbounded::<Job>();
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for n in 0..threads {
            let queue = queue.clone();
            spawn(&format!("password-{n}"), move || queue.iter().for_each(|job| job()))?;
        }
        Ok(Passwords { jobs, permits: Arc::new(Semaphore::new(2 * threads)), cost: valid.unwrap_or(COST_DEFAULT) })
    }

    /// Runs the work in the pool. Dropping the future takes it back, if it has not begun.
    ///
    /// # Errors
    /// Returns the error of `work`.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        let (out, done) = oneshot::channel();
        let permit = self.permits.clone().acquire_owned().await;
        let job = move || {
            let _permit = permit;
            if !out.is_closed() {
                drop(out.send(work()));
            }
        };
        self.jobs.send(Box::new(job)).map_err(|_| api::Error::Stopped)?;
        done.await.unwrap_or(Err(api::Error::Stopped))
    }

    /// The hash of a password, as it is proposed: base64 of bcrypt's text.
    ///
    /// # Errors
    /// The password is too long; see also [`Passwords::run`].
    pub async fn hash(&self, password: String) -> Result<String, api::Error> {
        let cost = self.cost;
        self.run(move || hash(&password, cost)).await
    }

    /// Whether the password is the stored hash's. A hash that is none, as of a user whose password was taken away, has
    /// no password.
    ///
    /// # Errors
    /// See [`Passwords::run`].
    pub async fn verify(&self, password: String, stored: bytes::Bytes) -> Result<bool, api::Error> {
        self.run(move || {
            let stored = std::str::from_utf8(&stored).unwrap_or_default();
            Ok(bcrypt::verify(password, stored).unwrap_or(false))
        })
        .await
    }
}

/// Whether a password can have a hash. Whoever asks is told so, as by Go etcd, before anybody looks who he is.
///
/// # Errors
/// It is too long.
pub fn check_length(password: &str) -> Result<(), api::Error> {
    match password.len() > PASSWORD_MAX {
        true => Err(api::Error::Other("bcrypt: password length exceeds 72 bytes".into())),
        false => Ok(()),
    }
}

fn hash(password: &str, cost: u32) -> Result<String, api::Error> {
    use base64::Engine as _;
    check_length(password)?;
    let other = |e: String| api::Error::Other(e.into());
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|e| other(e.to_string()))?;
    let parts = bcrypt::hash_with_salt(password, cost, salt).map_err(|e| other(e.to_string()))?;
    Ok(base64::engine::general_purpose::STANDARD.encode(parts.format_for_version(bcrypt::Version::TwoA)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;

    /// By golang.org/x/crypto/bcrypt, cost 4, of "secret" and of 72 letters.
    const GO: [(&str, usize); 2] = [
        ("$2a$04$RNZ9vIKKRsh.PYMw5hqg0ukUu3O780LwawDL8rYLsEV6VM9oKkVGq", 0),
        ("$2a$04$gKIcE6JO80x.eOLExWbap.T9iGbscYKgpMxPEJSmEBsfPP9fzHkza", 72),
    ];

    #[test]
    fn hashes_are_gos_kind_and_go_both_ways() {
        let decoded = |password: &str| {
            let text = hash(password, 4).unwrap();
            String::from_utf8(base64::engine::general_purpose::STANDARD.decode(text).unwrap()).unwrap()
        };
        let ours = decoded("secret");
        assert!(ours.starts_with("$2a$04$") && ours.len() == 60);
        assert!(bcrypt::verify("secret", &ours).unwrap() && !bcrypt::verify("Secret", &ours).unwrap());
        assert_ne!(decoded("secret"), ours);
        for (theirs, letters) in GO {
            let password = if letters == 0 { "secret".to_owned() } else { "p".repeat(letters) };
            assert!(bcrypt::verify(&password, theirs).unwrap(), "{theirs}");
        }
        let long = "p".repeat(72);
        assert!(bcrypt::verify(&long, &decoded(&long)).unwrap());
        assert!(hash(&"p".repeat(73), 4).is_err());
    }

    #[tokio::test]
    async fn jobs_run_at_the_priority_of_their_caller() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let pool = Passwords::start(4).unwrap();
        assert_eq!(pool.run(move || Ok(priority())).await, Ok(priority()));
    }

    #[tokio::test]
    async fn a_burst_of_jobs_waits_instead_of_failing() {
        let pool = Passwords::start(4).unwrap();
        let (release, blocked) = unbounded::<()>();
        let mut waiting = Vec::new();
        for _ in 0..2000 {
            let blocked = blocked.clone();
            let mut run = Box::pin(pool.run(move || Ok(blocked.recv().is_err())));
            assert!(std::future::poll_fn(|cx| std::task::Poll::Ready(run.as_mut().poll(cx))).await.is_pending());
            waiting.push(run);
        }
        let last = waiting.pop().unwrap();
        drop((waiting, release));
        assert_eq!(last.await, Ok(true));
    }
}
