//! Lists the names under a backup URL.

use crate::{Catalog, Error, Kind, Object, ObjectStore, Record, Timeline, legacy, names};
use std::collections::{BTreeMap, BTreeSet};

/// The names of the objects and the records under a backup URL. Unknown names are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Inventory {
    /// The timelines that have at least one object.
    pub catalogs: BTreeMap<Timeline, Catalog>,
    pub records: BTreeSet<Record>,
    /// The objects that are in no catalog, because of a [`Record::Outvoted`].
    pub outvoted: BTreeSet<Object>,
}

impl Inventory {
    /// Lists everything.
    ///
    /// # Errors
    /// The store failed.
    pub fn load(store: &dyn ObjectStore) -> Result<Inventory, Error> {
        // A mark is written after the objects that it names, and a link before the objects that
        // need it. Listing them in the opposite order never shows one without the other.
        let mut inventory = Inventory::load_snapshots(store)?;
        for timeline in Inventory::find_directories(store)? {
            inventory.add_changes(store, timeline, 0)?;
        }

        for record in Inventory::load_control(store)?.records {
            inventory.insert_record(record);
        }
        Ok(inventory)
    }

    /// Lists only the records and the marks.
    ///
    /// # Errors
    /// The store failed.
    pub fn load_control(store: &dyn ObjectStore) -> Result<Inventory, Error> {
        let mut inventory = Inventory::default();
        inventory.add_directory(store, names::CONTROL, "")?;
        Ok(inventory)
    }

    /// Lists the records, the marks and the snapshots, except those of release 0.1.0's timelines.
    ///
    /// # Errors
    /// The store failed.
    pub fn load_snapshots(store: &dyn ObjectStore) -> Result<Inventory, Error> {
        let mut inventory = Inventory::load_control(store)?;
        inventory.add_directory(store, names::SNAPSHOTS, "")?;
        Ok(inventory)
    }

    /// Returns the timelines that have a directory of their own.
    pub(crate) fn find_directories(store: &dyn ObjectStore) -> Result<BTreeSet<Timeline>, Error> {
        let names = [store.directories("")?, store.directories(names::CHANGES)?].concat();
        Ok(names.iter().filter_map(|name| names::parse_timeline(name)).collect())
    }

    /// Adds the change files of `timeline` that end at or after `position`.
    pub(crate) fn add_changes(
        &mut self,
        store: &dyn ObjectStore,
        timeline: Timeline,
        position: u64,
    ) -> Result<(), Error> {
        if timeline.is_legacy && !self.catalogs.contains_key(&timeline) {
            self.add_legacy_outline(store, timeline)?;
        }
        self.add_directory(store, &names::changes_of(timeline), &names::position(position))
    }

    /// Adds the marks and the snapshots of a timeline of release 0.1.0.
    pub(crate) fn add_legacy_outline(
        &mut self,
        store: &dyn ObjectStore,
        timeline: Timeline,
    ) -> Result<(), Error> {
        for kind in [Kind::Mark, Kind::Snapshot] {
            self.add_directory(store, &names::directory(timeline, kind), "")?;
        }
        Ok(())
    }

    fn add_directory(
        &mut self,
        store: &dyn ObjectStore,
        directory: &str,
        after: &str,
    ) -> Result<(), Error> {
        for (name, size) in store.list(directory, after)? {
            let path = format!("{directory}/{name}");
            if let Some(object) = names::parse_object(&path, size) {
                self.insert(object);
            } else if let Some(record) = names::parse_record(&path) {
                self.insert_record(record);
            }
        }
        Ok(())
    }

    /// Adds an object.
    pub fn insert(&mut self, object: Object) {
        let Object { timeline, end, .. } = object;
        let verdict = Record::Outvoted { timeline, position: end.position, data: end.check() };

        if self.records.contains(&verdict) {
            self.outvoted.insert(object);
        } else {
            self.catalogs.entry(timeline).or_default().objects.insert(object);
        }
    }

    /// Adds a record.
    pub fn insert_record(&mut self, record: Record) {
        let is_new = self.records.insert(record);

        if let Record::Outvoted { timeline, .. } = record
            && is_new
            && let Some(catalog) = self.catalogs.remove(&timeline)
        {
            catalog.objects.into_iter().for_each(|object| self.insert(object));
        }
    }

    /// Removes an object.
    pub fn remove(&mut self, object: &Object) {
        self.outvoted.remove(object);

        let Some(catalog) = self.catalogs.get_mut(&object.timeline) else { return };
        catalog.objects.remove(object);
        if catalog.objects.is_empty() {
            self.catalogs.remove(&object.timeline);
        }
    }

    /// Returns all objects that are not outvoted.
    pub fn objects(&self) -> impl Iterator<Item = Object> {
        self.catalogs.values().flat_map(|catalog| &catalog.objects).copied()
    }

    /// Returns the timelines that have objects, a link or a claim.
    pub fn timelines(&self) -> BTreeSet<Timeline> {
        let mut timelines: BTreeSet<Timeline> = self.catalogs.keys().copied().collect();

        for record in &self.records {
            match *record {
                Record::Link(link) => timelines.extend([link.from, link.to]),
                Record::Legacy(legacy::Record::Claim { timeline, .. }) => {
                    timelines.insert(timeline);
                }
                _ => {}
            }
        }
        timelines
    }
}
