//! Deliberate bugs, so that the simulation can show that it would find them.
//!
//! Each stands where the real mistake would be made. In a build with debug assertions a thread can switch
//! one on for itself, which only the simulation does. In a release [`is`] is a constant `false`, and the
//! compiler removes them all.

macro_rules! mutants {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal;)*) => {
        /// A bug that can be switched on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant { $($(#[doc = $doc])* $name,)* }

        impl Mutant {
            /// All of them.
            pub const ALL: &'static [Mutant] = &[$(Mutant::$name,)*];

            /// Its name on command lines.
            pub const fn name(self) -> &'static str {
                match self { $(Mutant::$name => $text,)* }
            }
        }
    };
}

mutants! {
    /// The leader plans again before its last plan is applied, and `apply` takes a task for a slot that is
    /// filled already.
    DoublePlacement = "double-placement";
    /// `apply` changes a service although it changed since it was read.
    ForgottenCompare = "forgotten-compare";
    /// `apply` takes reports that move a task backwards.
    StatusGoesBack = "status-goes-back";
    /// Whether a node has memory left is not looked at.
    Overcommit = "overcommit";
    /// `apply` depends on something that differs between managers.
    ImpureApply = "impure-apply";
    /// The log acknowledges what it has not synced.
    AckBeforeSync = "ack-before-sync";
    /// Reads answer from what this manager happens to have.
    StaleRead = "stale-read";
    /// Changed tasks do not wake the sessions of their nodes.
    LostWakeUp = "lost-wake-up";
    /// Workers take assignments that are older than what they hold.
    ForgottenFence = "forgotten-fence";
    /// Workers forget reports once they are sent, not once they are committed.
    ForgottenReport = "forgotten-report";
    /// A node that was down stays down when its heartbeats return.
    NodeStaysDown = "node-stays-down";
    /// Workers let containers run that are no longer assigned.
    KeptOrphans = "kept-orphans";
    /// A worker that restarts does not look for its containers.
    ForgottenContainers = "forgotten-containers";
    /// A manager does not write down for whom it voted.
    ForgottenVote = "forgotten-vote";
    /// Nobody finishes a change of voters that was left half-done.
    JointLeftAlone = "joint-left-alone";
    /// A manager that cannot write a snapshot stops.
    SnapshotFailureIsFatal = "snapshot-failure-is-fatal";
    /// A manager that was put back from a copy takes part with what it has forgotten.
    WentBackUnnoticed = "went-back-unnoticed";
    /// A leader that reaches too few others stays one.
    LeaderWithoutMajority = "leader-without-majority";
    /// The last copy of a volume's data is made while a task still writes it.
    CopiedTooEarly = "copied-too-early";
    /// A worker starts a slot's next container while the last one still has the data.
    ForgottenHold = "forgotten-hold";
    /// A node gives the same address to every task.
    OneAddressForAll = "one-address-for-all";
    /// A second copy that is late takes over without anybody having accepted the loss.
    LateCopyTakesOver = "late-copy-takes-over";
    /// Nobody waits for the end of the old home's lease.
    TakeoverTooEarly = "takeover-too-early";
    /// A copy of an older epoch than the part has is accepted as its second copy, and would bring that epoch back.
    OldEpochAccepted = "old-epoch-accepted";
    /// The node of a second copy answers before what it has received is synced.
    AnswerBeforeSync = "answer-before-sync";
    /// The node of a second copy still answers the home after the order to take over.
    AnswerAfterOrder = "answer-after-order";
    /// A worker removes a copy once it is sent, before the log says that the part is elsewhere.
    ImageRemovedEarly = "image-removed-early";
    /// A drain gives up a second copy before its replacement is filled.
    CopyDroppedEarly = "copy-dropped-early";
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Mutant;

    /// Whether this build has the bugs.
    pub const AVAILABLE: bool = true;

    thread_local! {
        static PRESENT: Cell<Option<Mutant>> = const { Cell::new(None) };
        static CLOCK_SKEW: Cell<u64> = const { Cell::new(0) };
    }

    /// This thread behaves so from now on.
    pub fn switch(mutant: Option<Mutant>) {
        PRESENT.set(mutant);
    }

    /// Whether this thread behaves so.
    pub fn is(mutant: Mutant) -> bool {
        PRESENT.get() == Some(mutant)
    }

    /// Another number each time.
    pub fn clock_skew() -> u64 {
        CLOCK_SKEW.set(CLOCK_SKEW.get() + 1);
        CLOCK_SKEW.get()
    }
}

#[cfg(not(debug_assertions))]
mod switch {
    use super::Mutant;

    /// Whether this build has the bugs.
    pub const AVAILABLE: bool = false;

    /// Nothing to switch.
    pub fn switch(_: Option<Mutant>) {}

    /// Never.
    #[inline(always)]
    pub const fn is(_: Mutant) -> bool {
        false
    }

    /// Nothing.
    #[inline(always)]
    pub const fn clock_skew() -> u64 {
        0
    }
}

pub use switch::*;
