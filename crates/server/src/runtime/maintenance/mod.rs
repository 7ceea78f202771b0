//! Background services that read the member's data: continuous backup and corruption checks.

#[cfg_attr(not(feature = "backup"), path = "backup_disabled.rs")]
pub mod backup;
pub mod backup_handles;
pub mod corruption;
