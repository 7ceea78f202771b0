//! Streams database snapshots to clients while the member keeps applying entries, defragments, or installs another database.

use super::clients::What;
use super::node::store_options;
use super::world::{Event, World};
use crate::image;
use server::Fatal;
use std::path::PathBuf;

/// A database snapshot that is being streamed to a client.
pub struct Sending {
    call: u64,
    image: bolt::Image,
    bytes: Vec<u8>,
    /// Minimum index that the snapshot must include: the member's applied index when it was requested.
    from: u64,
}

impl World {
    /// Starts streaming a database snapshot, once the member reports that its backend contains the requested state.
    pub(super) fn begin_image(&mut self, id: u64, call: u64) -> Result<(), String> {
        let Some(asked) = self.calls.remove(&call) else { return Err(format!("database snapshot for unknown request {call}")) };
        self.check_let_in(id, &asked)?;
        let What::Snapshot { from } = asked.what else { return Err(format!("unexpected database snapshot in response to {asked:?}")) };
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let life = node.life;
        let process = node.process.as_mut().expect("the member is running");
        let image = process.visible.image();
        process.images.push(Sending { call, image, bytes: Vec::new(), from });
        self.queue.after(1000, Event::Piece(id, life));
        Ok(())
    }

    /// Sends one chunk of a database snapshot. Occasionally moves the remainder to a temporary copy, as the server does for slow clients.
    pub(super) fn send_piece(&mut self, id: u64) -> Result<(), String> {
        let moves = self.rng.one_in(4);
        let pause = self.rng.below(2_000_000);
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let (life, disk) = (node.life, node.disk.shared());
        let Some(mut sending) = node.process.as_mut().and_then(|process| process.images.pop()) else { return Ok(()) };
        let (len, at) = (sending.image.len(), sending.bytes.len() as u64);
        if moves && !sending.image.is_copy() {
            let path = PathBuf::from(format!("/data/member/snap/tmp.image.{}", sending.call));
            match sending.image.move_to(&*disk, &path, at, &|_| ()) {
                Ok(()) => self.report.moved_images += 1,
                Err(e) if node.disk.crashed() => return self.died(id, &Fatal::new(e.to_string())),
                // There is no space for the copy, so keep reading from the database file.
                Err(_) => {}
            }
        }
        let mut piece = vec![0; (len / 3 + 1).min(len - at) as usize];
        if let Err(e) = sending.image.read_at(&mut piece, at) {
            return self.died(id, &Fatal::new(e.to_string()));
        }
        sending.bytes.extend(piece);
        match sending.bytes.len() as u64 == len {
            true => self.sent_image(id, &sending),
            false => {
                let process = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()).expect("the member is running");
                process.images.push(sending);
                self.queue.after(pause, Event::Piece(id, life));
                Ok(())
            }
        }
    }

    fn sent_image(&mut self, id: u64, sending: &Sending) -> Result<(), String> {
        let applied = image::open(&sending.bytes, store_options(&self.plan))?;
        let index = applied.index();
        self.say(|| format!("{id:x}: snapshot {} of entry {index} is complete", sending.call));
        self.report.user_images += 1;
        if index < sending.from {
            return Err(format!("database snapshot {} is at index {index}, expected at least {}", sending.call, sending.from));
        }
        let model = self.history.model(index).ok_or("database snapshot index is beyond the recorded history")?;
        image::check(&applied, model).map_err(|e| format!("snapshot {} of entry {index}: {e}", sending.call))
    }
}
