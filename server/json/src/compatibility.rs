//! Where version 0.3 evaluates paths differently. Its log entries must select the same values on every replica, and
//! exceed their budget at the same step.

/// The rules by which a path is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Those of feature level 3.
    Third,
    Current,
}

impl Dialect {
    /// Whether a longer path has a larger budget, and the evaluation takes shortcuts, which save steps.
    pub(crate) fn budgets_by_path(self) -> bool {
        self == Self::Current
    }

    /// Whether an operand with several values is compared by each. Otherwise it counts as missing.
    pub(crate) fn compares_lists(self) -> bool {
        self == Self::Current
    }

    /// Whether a filter after `..` tests a scalar both as a member and by itself.
    pub(crate) fn tests_scalars_twice(self) -> bool {
        self == Self::Third
    }
}
