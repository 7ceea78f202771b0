//! Integration tests of the backend.

mod full_disk;
mod meta_pages;
mod model;
mod reference;
mod upkeep;
