//! The `backup list` command.

use archive::{Graph, Object, Role, Timeline, Window, names};
use cli::{Call, Command, Exit, print, print_line};
use etcdutl::Steps;
use serde_json::{Value, json};
use std::fmt::Write as _;

pub const COMMAND: Command = Command {
    usage: "list <url>",
    short: "Lists the ranges of revisions and times that can be restored",
    exact_args: Some(1),
    run: Some(run),
    ..Command::EMPTY
};

fn run(call: &mut Call) -> Result<(), Exit> {
    crate::session::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let inventory = super::open(call, &Steps::default()).map_err(Exit::error)?.inventory;

    let graph = Graph::new(&inventory);
    let summaries: Vec<Summary> = graph.listed().iter().map(|t| Summary::of(&graph, *t)).collect();

    if is_json {
        print_line(summaries.iter().map(Summary::json).collect::<Value>())
    } else if summaries.is_empty() {
        print_line("No backups found")
    } else {
        print(summaries.iter().map(Summary::text).collect::<String>())
    }
}

/// What the names say about the raft log that ends with one timeline.
struct Summary {
    timeline: Timeline,
    role: Role,
    snapshots: Vec<Object>,
    change_files: usize,
    bytes: u64,
    windows: Vec<Window>,
    /// The newest object, if it lies beyond all windows.
    stranded: Option<Object>,
    /// Number of objects that a restore of the newest state needs.
    needed: usize,
    /// How many of the needed objects are encrypted.
    encrypted: usize,
    /// Number of different sets of keys among the objects.
    key_sets: usize,
}

impl Summary {
    fn of(graph: &Graph<'_>, timeline: Timeline) -> Summary {
        let catalog = graph.catalog(timeline);

        // Find what can be restored, and what lies beyond that.
        let windows = catalog.windows();
        let last_restorable = windows.last().map(|window| window.last.end.position);
        let stranded = catalog.tip().filter(|tip| Some(tip.end.position) > last_restorable);

        // Find what is encrypted, and with how many sets of keys.
        let needed = catalog.newest_plan().map(|plan| plan.objects()).unwrap_or_default();
        let encrypted = needed.iter().filter(|object| object.is_encrypted).count();
        let nonempty = catalog.objects.iter().filter(|object| object.size > 0);
        let mut key_ids = Vec::from_iter(nonempty.map(|object| object.key_id));
        key_ids.sort_unstable();
        key_ids.dedup();

        Summary {
            timeline,
            role: graph.roles[&timeline],
            snapshots: catalog.snapshots().collect(),
            change_files: catalog.objects.iter().filter_map(Object::start).count(),
            bytes: catalog.objects.iter().fold(0, |sum, object| sum.saturating_add(object.size)),
            windows,
            stranded,
            needed: needed.len(),
            encrypted,
            key_sets: key_ids.len(),
        }
    }

    /// Returns whether all objects that the newest state needs are encrypted.
    fn is_encrypted(&self) -> bool {
        self.encrypted == self.needed && self.needed > 0
    }

    /// Returns the name of the role, and what it means for a restore.
    fn role(&self) -> (&'static str, &'static str) {
        match self.role {
            Role::Current => ("current", "has the latest state"),
            Role::Rival => ("rival", "another timeline may have the latest state; promote one"),
            Role::Superseded => ("superseded", "has earlier states"),
            Role::Retired => ("retired", "another timeline was promoted"),
        }
    }

    fn text(&self) -> String {
        let (role, meaning) = self.role();
        let mut text = format!("Timeline {} ({role}: {meaning})\n", names::timeline(self.timeline));

        let encryption = if self.is_encrypted() {
            ", encrypted"
        } else if self.encrypted > 0 {
            ", partly encrypted"
        } else {
            ""
        };
        let _ = writeln!(
            text,
            "  snapshots: {}, change files: {}, size: {}{encryption}",
            self.snapshots.len(),
            self.change_files,
            gocompat::format_bytes(self.bytes),
        );
        if self.key_sets > 1 {
            text +=
                "  the keys have changed: older objects may need older keys, or be unencrypted\n";
        }

        for window in &self.windows {
            let to = names::state(window.last.end.revision, window.until_ms);
            let _ = writeln!(text, "  restorable from {} to {to}", names::end_of(&window.first));
        }
        if let Some(last) = &self.stranded {
            let last = names::end_of(last);
            let _ = writeln!(
                text,
                "  not restorable: later changes up to {last} lack a snapshot or earlier changes"
            );
        }
        text
    }

    fn json(&self) -> Value {
        let state = |object: &Object, unix_ms| json!({"revision": object.end.revision.0, "time": names::time(unix_ms)});
        let window = |Window { first, last, until_ms }: &Window| json!({"from": state(first, first.time.latest_ms), "to": state(last, *until_ms)});

        json!({
            "timeline": names::timeline(self.timeline),
            "role": self.role().0,
            "restorable": self.windows.iter().map(window).collect::<Value>(),
            "unrestorable_until": self.stranded.map(|last| state(&last, last.time.latest_ms)),
            "snapshots": self.snapshots.iter().map(names::object).collect::<Value>(),
            "change_files": self.change_files,
            "bytes": self.bytes,
            "encrypted": self.is_encrypted(),
        })
    }
}
