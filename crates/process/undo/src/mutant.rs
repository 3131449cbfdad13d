//! Deliberate violations of the invariants, which the model test must detect.

/// A fault that a test can enable on its thread. The numbers are those of the invariants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// 1: old bytes are overwritten before their copy is durable.
    UnsyncedBeforeImage,
    /// 2: a lazy lease is recorded as an ordinary one.
    UnannouncedLaziness,
    /// 3: a change between two of the job's own changes counts as the job's.
    UncheckedVersion,
    /// 3: data of an unknown author is discarded.
    NoSalvage,
    /// 4: the files without conflicts are rolled back before a conflict is reported.
    LateConflict,
    /// 5: a rollback does not record that it changes files.
    UnrecordedRollback,
    /// 6: shared paths are treated like any other.
    IgnoredExemption,
    /// 7: a failed sync is attempted again.
    RetriedSync,
    /// 8: files are deleted with the rights of this process.
    OwnRights,
    /// 9: the job can delete hidden files.
    UnprotectedBackups,
}

#[cfg(test)]
thread_local! {
    pub(crate) static ACTIVE: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

impl Mutant {
    #[cfg(test)]
    pub(crate) fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(crate) fn is_active(self) -> bool {
        false
    }
}
