//! The commands that only oxetcd has, in one module each.
//!
//! A command parses its flags, and acts or prints. What several of them need to know about the
//! cluster belongs in `model`, and what is wrong with it in `findings`.

pub mod backup;
pub mod clients;
pub mod doctor;
pub mod du;
pub mod history;
pub mod limits;
pub mod recover;
pub mod replace;
pub mod top;
