//! End-to-end tests that inject faults: crashes, network partitions, failing disks and misbehaving
//! clients.

mod containers;
mod disaster_soak;
mod fairness;
mod full_disk;
mod hangs;
mod hostile;
mod incidents;
mod kills;
mod log_output;
mod partitions;
mod procedures;
mod recovery;
mod slow_apply;
mod slow_disk;
mod soak;
mod space;
mod tolerance;
