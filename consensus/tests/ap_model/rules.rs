//! The rules of the protocol, each of which can be disabled to show that it is necessary.

use super::state::Set;

/// The enabled rules. [`Rules::ALL`] is the real protocol.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The actor breaks ties between equal stamps.
    pub ties_are_broken: bool,
    /// A hint is as durable as its write.
    pub hints_survive_crashes: bool,
    /// Hint replay merges, so a newer entry is kept.
    pub replay_merges: bool,
    /// A hint is cleared only if its key was not written again in the meantime.
    pub hint_version_is_checked: bool,
    /// With no hints pending, a replica hands over only the dots of its own actors; it has no hints for other
    /// coordinators' writes.
    pub hands_over_own: bool,
    /// Of those, only dots in its own log: not ones lost with a disk or a log tail and restored by a full repair.
    pub hands_over_logged: bool,
    /// Handovers and full repairs apply only to the boot they were sent to.
    pub repair_checks_boot: bool,
    /// So do replicated writes and hint replays.
    pub writes_check_boot: bool,
    /// The response to a replay applies only to the boot that sent the replay.
    pub responses_check_boot: bool,
    /// After setting its GC fence, a replica refuses coordinators' writes at or below it.
    pub fence_rejects_remote_writes: bool,
    /// When setting the fence, a replica also reports the writes it has from earlier boots.
    pub reports_old_boots: bool,
    /// A rebuilt replica reports again; a fence learned through a full repair does not count as a report.
    pub rebuilt_reports_again: bool,
    /// The GC watermark is raised only once all replicas have confirmed.
    pub all_confirm: bool,
    /// An entry at or below the GC watermark is dropped if its key is absent.
    pub absent_is_older: bool,
    /// A wiped replica counts only after a full repair from every peer, not just one.
    pub rebuilt_from_all: bool,
    /// A replica that is being rebuilt counts towards no quorum.
    pub rebuilding_is_excluded: bool,
    /// A replica counts for its own epoch only.
    pub epochs_are_compared: bool,
    /// A move finishes only once the joining replica covers what the leaving one had when it stopped.
    pub joining_covers_leaving: bool,
    /// A replica repairs a joining one only after entering the new epoch. From then on the leaving replica stops
    /// coordinating, and the others record hints for the joining one.
    pub repair_waits_for_epoch: bool,
}

impl Rules {
    pub const ALL: Rules = Rules {
        ties_are_broken: true,
        hints_survive_crashes: true,
        replay_merges: true,
        hint_version_is_checked: true,
        hands_over_own: true,
        hands_over_logged: true,
        repair_checks_boot: true,
        writes_check_boot: true,
        responses_check_boot: true,
        fence_rejects_remote_writes: true,
        reports_old_boots: true,
        rebuilt_reports_again: true,
        all_confirm: true,
        absent_is_older: true,
        rebuilt_from_all: true,
        rebuilding_is_excluded: true,
        epochs_are_compared: true,
        joining_covers_leaving: true,
        repair_waits_for_epoch: true,
    };
}

/// How often each event may occur; this bounds the state space.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub writes: usize,
    pub crashes: u8,
    pub power_cuts: u8,
    pub wipes: u8,
    pub replays: u8,
    pub hand_overs: u8,
    pub full_repairs: u8,
    pub losses: u8,
    pub has_gc: bool,
    pub has_move: bool,
    /// The coordinator of each write and whether it is a tombstone; `None` allows any.
    pub script: Option<&'static [(usize, bool)]>,
    /// The nodes that may lose their disk.
    pub wipeable: Set,
}
