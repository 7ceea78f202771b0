//! Generates what an operator might do to a cluster of three members. The simulator and the
//! end-to-end tests run the same procedures.

/// The numbers of all members.
pub const ALL: [usize; 3] = [0, 1, 2];

/// One action of the operator. Steps that change a member's files occur only while it is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Let clients write, if the cluster can serve them.
    Write,
    Stop(usize),
    Kill(usize),
    Start(usize),
    /// Copy the member's data directory, replacing its previous copy. If the member runs, clients
    /// write between the first files and the others.
    Copy(usize, CopiedFirst),
    /// Put some of the member's copy back.
    PutBack(usize, Files),
    /// Overwrite a member's database with that of another.
    CopyDatabase {
        from: usize,
        to: usize,
    },
    /// Delete `member/snap`.
    RemoveSnap(usize),
    Wipe(usize),
    /// Run `etcdctl snapshot save`.
    Save,
    /// Restore the saved snapshot elsewhere, and put the resulting files in place.
    Restore(usize, Implementation, Files),
    /// Start the member with `--force-new-cluster`. It is the last change of a procedure.
    Force(usize),
    /// Choose the server for the member's next starts.
    Switch(usize, Implementation),
}

/// The part of a data directory that a copy reads before the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiedFirst {
    WalSegments,
    Snap,
    /// Both, so that only the side files are newer.
    Both,
}

/// What an operator replaces in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    Directory,
    /// `snap` and `wal`, which leaves the side files in `member`.
    SnapAndWal,
    /// Each file of the copy, as `cp -a` does. Newer files with other names remain.
    Overlay,
    Database,
    Wal,
}

/// Whose `etcd` or `etcdutl` is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Implementation {
    Go,
    Oxetcd,
}

impl Files {
    /// Returns the paths that are replaced, relative to the data directory.
    pub fn paths(self) -> &'static [&'static str] {
        match self {
            Files::Directory | Files::Overlay => &["member"],
            Files::SnapAndWal => &["member/snap", "member/wal"],
            Files::Database => &["member/snap/db"],
            Files::Wal => &["member/wal"],
        }
    }
}

/// A series of steps, after which all members have been started.
#[derive(Clone, Debug)]
pub struct Procedure {
    pub steps: Vec<Step>,
    /// Whether it only ever replaces the whole data of all members at once, and therefore cannot
    /// leave two histories or an unusable directory.
    pub is_sound: bool,
}

impl Procedure {
    /// Generates a procedure. `below(n)` must return a random number that is less than `n`.
    pub fn generate(below: impl FnMut(u64) -> u64) -> Procedure {
        let mut generator = Generator { below, steps: vec![Step::Write], is_sound: true };

        if generator.one_in(4) {
            generator.switch(Implementation::Go);
        }
        generator.back_up();
        for _ in 0..generator.pick(&[1, 1, 2, 3]) {
            generator.change();
        }
        if generator.one_in(8) {
            generator.force();
        }

        Procedure { steps: generator.steps, is_sound: generator.is_sound }
    }
}

struct Generator<R> {
    below: R,
    steps: Vec<Step>,
    is_sound: bool,
}

impl<R: FnMut(u64) -> u64> Generator<R> {
    fn one_in(&mut self, n: u64) -> bool {
        (self.below)(n) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[(self.below)(choices.len() as u64) as usize]
    }

    /// Returns `count` different members.
    fn members(&mut self, count: usize) -> Vec<usize> {
        let first = self.pick(&ALL);
        (first..first + count).map(|member| member % ALL.len()).collect()
    }

    /// Takes `members` down together, runs `steps`, and starts them again.
    fn while_down(&mut self, members: &[usize], steps: impl IntoIterator<Item = Step>) {
        let stop = if self.one_in(2) { Step::Stop } else { Step::Kill };

        self.steps.extend(members.iter().copied().map(stop));
        self.steps.extend(steps);
        self.steps.extend(members.iter().copied().map(Step::Start));
        self.steps.push(Step::Write);
    }

    /// Replaces the data of some or all members with `step`, at once or host by host.
    fn replace_data(&mut self, step: impl Fn(usize) -> Step) {
        let count = self.pick(&[1, 2, 3, 3, 3, 3]);
        let members = self.members(count);
        let at_a_time = self.pick(&[1, 2, 3, 3]);
        self.is_sound &= count.min(at_a_time) == ALL.len();

        for batch in members.rchunks(at_a_time).rev() {
            self.while_down(batch, batch.iter().copied().map(&step));
        }
    }

    fn back_up(&mut self) {
        let first = self.pick(&[CopiedFirst::WalSegments, CopiedFirst::Snap, CopiedFirst::Both]);
        let copies = ALL.map(|member| Step::Copy(member, first));

        self.steps.push(Step::Save);
        if self.one_in(2) {
            self.while_down(&ALL, copies);
        } else {
            self.steps.extend(copies);
            self.steps.push(Step::Write);
        }
    }

    fn switch(&mut self, to: Implementation) {
        let count = self.pick(&[1, 2, 3, 3]);
        let members = self.members(count);
        self.while_down(&members, members.iter().map(|member| Step::Switch(*member, to)));
    }

    /// Changes some data, possibly after a switch of the server, or between two.
    fn change(&mut self) {
        match self.pick(&[None, None, Some(Implementation::Go), Some(Implementation::Oxetcd)]) {
            None => self.change_data(),
            Some(server) => {
                self.switch(server);
                self.change_data();
                if server == Implementation::Go {
                    self.switch(Implementation::Oxetcd);
                }
            }
        }
    }

    fn change_data(&mut self) {
        let whole = self.pick(&[Files::Directory, Files::SnapAndWal]);
        let part = self.pick(&[Files::Overlay, Files::Overlay, Files::Database, Files::Wal]);
        let tools = ALL.map(|_| self.pick(&[Implementation::Go, Implementation::Oxetcd]));

        match (self.below)(10) {
            0..3 => self.replace_data(|member| Step::PutBack(member, whole)),
            3..6 => self.replace_data(|member| Step::Restore(member, tools[member], whole)),
            6..8 => {
                self.is_sound = false;
                self.replace_data(|member| Step::PutBack(member, part));
            }
            _ => self.repair_member(),
        }
    }

    fn repair_member(&mut self) {
        self.is_sound = false;
        let pair = self.members(2);
        let to = pair[0];
        let from = pair[1];

        self.steps.extend([Step::Kill(to), Step::Write]);
        let copy = [Step::Stop(from), Step::CopyDatabase { from, to }, Step::Start(from)];
        let remove = [Step::RemoveSnap(to)];
        let wipe = [Step::Wipe(to)];
        let repair: &[Step] = self.pick(&[&copy[..], &copy, &remove, &remove, &wipe]);

        self.steps.extend(repair);
        self.steps.extend([Step::Start(to), Step::Write]);
    }

    fn force(&mut self) {
        let survivor = self.pick(&ALL);
        self.steps.extend(ALL.map(Step::Kill));
        self.steps.extend([Step::Force(survivor), Step::Write]);
    }
}
