//! The `clients` command, which lists who is connected and who is locked out.
//!
//! ```text
//! members' inspections ─► Clients ─┬─► table: text for a terminal
//!                                  ├─► json: `-w json` and the console
//!                                  └─► the doctor's findings
//! ```

mod json;
pub mod table;

use crate::model::clients::{Clients, List};
use crate::model::gather;
use crate::session::globals::Ctl;
use crate::session::hints;
use crate::standard::exact_args;
use cli::{Call, Exit, print};

/// Runs `clients`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "clients command accepts no arguments")?;

    let ctl = Ctl::open_diagnosing(call)?;
    let is_json = ctl.display.is_json("clients")?;

    // The gaps already explain the endpoints that have failed.
    hints::suppress();
    let members = ctl.block_on_quietly(gather::members(&ctl));
    let clients = Clients::of(&members);

    print(if is_json { format!("{}\n", clients.to_json()) } else { table::render(&clients) })?;

    if clients.is_complete(List::Connected) {
        return Ok(());
    }
    let gaps = clients
        .gaps_in(List::Connected)
        .map(|gap| format!("\n  {}", crate::output::text::masked(&gap.text)));
    Err(Exit::error(format!("the list is incomplete:{}", String::from_iter(gaps))))
}
