//! The state, steps and invariants of a split on four nodes: who holds the rows, and who may erase them.
//!
//! Nodes 0 to 2 hold the parent, and node 3 is the target of moves. Raft is assumed: an entry is committed by a
//! majority, and a replica that can lead has a log. The children are alike and independent, so one stands for both.
//!
//! A node's journal and copy of the map are durable at once, and its engine once flushed. A child's snapshot is
//! ingested, so it can be durable before earlier writes are. Nodes 1 to 3 crash at any step and learn the map at any
//! time. Node 0 flushes and learns at once, which keeps the model small.

use crate::Model;

const NODES: usize = 4;
const LAGGARD: usize = 2;
const SPARE: usize = 3;

/// The rules of the protocol, each of which can be disabled to show that it is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Planned children leave the map only after the parent has logged the cancellation.
    LogDecidesCancel,
    /// A logged cancellation refuses a later seal.
    CancelIsRecorded,
    /// The seal is logged only if the parent's voters are the nodes of the plan.
    SealChecksVoters,
    /// A node erases a child that its map does not give it only if that map has seen the plan.
    OnlyNewerMapErasesChild,
    /// The log from the seal on is kept until the children are ready, so a replica that has it needs no snapshot.
    LogIsKeptUntilReady,
    /// The parent stays in the map until the children are ready.
    ParentStaysUntilReady,
    /// The retired parent loses no replica until the children are ready.
    ParentMovesOnlyWhenReady,
    /// The end of the parent's claim, by seal or by erasure, is flushed before a child opens.
    FlushPrecedesChild,
    /// No child opens while the engine has an unsealed parent.
    UnsealedParentClaims,
    /// Nor while the node is an original member of a parent of which it has nothing yet.
    EmptyMemberClaims,
    /// Removing a sealed replica, or installing a snapshot over it, leaves the rows alone.
    SealedParentErasesNothing,
    /// A child without inherited state has no log, and so cannot lead.
    ChildIsNeverBootstrapped,
    /// A replica that was added to the retired parent takes nothing but a sealed snapshot.
    AddedReplicaRefusesRows,
    /// A child that a late seal wrote is erased if it has moved away meanwhile.
    MovedChildIsErased,
    /// A child without inherited state votes.
    EmptyChildVotes,
    /// An unsealed replica of a retired shard wakes its group, as no request does.
    LaggardWakesParent,
}

/// What happens besides the split and the crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Cancel,
    /// A move that began before the plan replaces a voter of the parent. The split can be cancelled.
    LateMove,
    /// The retired parent moves a replica to the spare node.
    ParentMove,
    ChildMove,
    /// The child and then the parent get a replica on the spare node.
    BothMove,
    /// The parent leaves the map.
    Removal,
    /// Node 1 is lost for good after the seal.
    Death,
    /// The retired parent hibernates, and its leader forgets who lags.
    Hibernation,
}

/// What node 2 has of the parent at the start. It may catch up before the seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Laggard {
    Behind,
    Empty,
}

pub struct Setup {
    pub event: Event,
    pub laggard: Laggard,
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Whole,
    Cancelled,
    Planned,
    Starting,
    Ready,
}

/// The cluster map: the stage of the split, and the nodes of each shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Map {
    stage: Stage,
    parent: [bool; NODES],
    child: [bool; NODES],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Parent {
    #[default]
    Absent,
    Unsealed,
    Sealed,
}

/// The rows of the child's range, which have no shard id and are shared by both replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rows {
    #[default]
    Absent,
    Outdated,
    /// Every write of the parent.
    OfParent,
    /// Those, and whatever the child has written since.
    OfChild,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Engine {
    parent: Parent,
    has_child: bool,
    rows: Rows,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    map: Map,
    memory: Engine,
    disk: Engine,
    /// The journal has the parent's log up to and including the seal.
    has_seal: bool,
    /// The journal has the start of the child's log, so the replica can be elected.
    has_child_log: bool,
    is_child_open: bool,
    is_dead: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    #[default]
    Awake,
    Hibernated,
    Woken,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct World {
    map: Map,
    nodes: [Node; NODES],
    /// What the parent's log has committed.
    is_sealed: bool,
    is_cancelled: bool,
    parent_activity: Activity,
}

/// The numbers are nodes.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Plan,
    /// Node 0 and this one commit the seal.
    Seal(usize),
    LogCancel,
    DropPlan,
    ReportSeal,
    ReportReady,
    /// The spare node replaces this one.
    MoveParent(usize),
    AddChild,
    /// The move of the child ends, and the laggard leaves it.
    RemoveChild,
    RemoveParent,
    Hibernate,
    Die,
    LearnMap(usize),
    /// By log entries or a snapshot from before the seal.
    CatchUp(usize),
    AppendSeal(usize),
    ApplySeal(usize),
    InstallSealed(usize),
    Wake(usize),
    EraseParent(usize),
    OpenChild(usize),
    InstallChild(usize),
    EraseChild(usize),
    Flush(usize),
    Crash(usize),
}

impl Setup {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// A step of the metadata group or of a shard's log.
    fn cluster_step(&self, world: &mut World, step: Step) {
        let stage = world.map.stage;
        let may_cancel = matches!(self.event, Event::Cancel | Event::LateMove) && stage == Stage::Planned;
        match step {
            Step::Plan if stage == Stage::Whole => {
                world.map.stage = Stage::Planned;
                world.map.child = world.map.parent;
            }
            Step::Seal(second) if stage != Stage::Whole && !world.is_sealed => self.seal(world, second),
            Step::LogCancel if may_cancel && !world.is_sealed => world.is_cancelled = true,
            Step::DropPlan if may_cancel && (world.is_cancelled || !self.has(Rule::LogDecidesCancel)) => {
                world.map.stage = Stage::Cancelled;
                world.map.child = [false; NODES];
            }
            Step::ReportSeal if stage == Stage::Planned && world.has_sealed_replica() => {
                world.map.stage = Stage::Starting;
            }
            Step::ReportReady if stage == Stage::Starting && world.is_child_majority(Node::runs_child) => {
                world.map.stage = Stage::Ready;
            }
            Step::MoveParent(from) if world.map.parent[from] && !world.map.parent[SPARE] => {
                self.move_parent(world, from);
            }
            Step::AddChild if matches!(self.event, Event::ChildMove | Event::BothMove) => {
                world.map.child[SPARE] |= stage >= Stage::Starting && self.child_has_leader(world);
            }
            Step::RemoveChild if self.event == Event::ChildMove && world.map.child == [true; NODES] => {
                let mut moved = *world;
                moved.map.child[LAGGARD] = false;
                if world.nodes[SPARE].runs_child() && moved.is_child_majority(Node::runs_child) {
                    *world = moved;
                }
            }
            Step::RemoveParent if self.event == Event::Removal && self.is_due(stage, Rule::ParentStaysUntilReady) => {
                world.map.parent = [false; NODES];
            }
            Step::Hibernate if self.event == Event::Hibernation && stage == Stage::Ready => {
                world.parent_activity = world.parent_activity.max(Activity::Hibernated);
            }
            Step::Die if self.event == Event::Death && world.is_sealed => world.nodes[1].is_dead = true,
            _ => {}
        }
    }

    /// Whether the split is far enough for a step that `rule` delays until the children are ready.
    fn is_due(&self, stage: Stage, rule: Rule) -> bool {
        stage == Stage::Ready || (stage == Stage::Starting && !self.has(rule))
    }

    fn seal(&self, world: &mut World, second: usize) {
        let is_refused = world.is_cancelled && self.has(Rule::CancelIsRecorded);
        let has_moved = world.map.stage == Stage::Planned && world.map.parent != world.map.child;
        if is_refused || (has_moved && self.has(Rule::SealChecksVoters)) {
            return;
        }
        if second != 0 && world.map.parent[second] && world.nodes[second].disk.rows == Rows::OfParent {
            world.is_sealed = true;
            world.nodes[0].has_seal = true;
            world.nodes[second].has_seal = true;
        }
    }

    fn move_parent(&self, world: &mut World, from: usize) {
        let stage = world.map.stage;
        let is_possible = match self.event {
            Event::LateMove => from == 1 && stage == Stage::Planned && !world.is_sealed,
            Event::ParentMove => from != 0 && self.is_due(stage, Rule::ParentMovesOnlyWhenReady),
            Event::BothMove => from == LAGGARD && stage == Stage::Ready && world.map.child[SPARE],
            _ => false,
        };
        if !is_possible {
            return;
        }
        world.map.parent[from] = false;
        world.map.parent[SPARE] = true;
        if !world.is_sealed {
            let engine = Engine { parent: Parent::Unsealed, has_child: false, rows: Rows::OfParent };
            world.nodes[SPARE] = Node { map: world.map, memory: engine, disk: engine, ..Node::default() };
        }
    }

    fn child_has_leader(&self, world: &World) -> bool {
        let votes = |node: &Node| node.is_child_open && (node.has_child_log || self.has(Rule::EmptyChildVotes));
        world.nodes.iter().any(|node| !node.is_dead && node.runs_child()) && world.is_child_majority(votes)
    }

    /// A step of the parent's replica on node `at`.
    fn parent_step(&self, world: &mut World, at: usize, step: Step) {
        let mut node = world.nodes[at];
        let is_replicated =
            world.map.parent[at] && node.map.parent[at] && world.parent_activity != Activity::Hibernated;
        let is_current = node.memory.parent == Parent::Unsealed && node.memory.rows == Rows::OfParent;
        let is_behind = node.memory.parent != Parent::Sealed && !is_current;
        let was_added = at == SPARE && self.event != Event::LateMove;
        match step {
            Step::CatchUp(_)
                if is_replicated && is_behind && !(was_added && self.has(Rule::AddedReplicaRefusesRows)) =>
            {
                node.memory.parent = Parent::Unsealed;
                node.memory.rows = Rows::OfParent;
            }
            Step::AppendSeal(_) if is_replicated && is_current && world.is_sealed => node.has_seal = true,
            Step::ApplySeal(_) if is_current && node.has_seal => {
                node.memory = Engine { parent: Parent::Sealed, has_child: true, rows: Rows::OfChild };
            }
            Step::InstallSealed(_) if is_replicated && at != 0 && world.has_sealed_replica() => {
                let is_purged = world.map.stage == Stage::Ready || !self.has(Rule::LogIsKeptUntilReady);
                if is_purged || (is_behind && !node.has_seal) {
                    self.erase_parent(&mut node);
                    node.memory.parent = Parent::Sealed;
                }
            }
            Step::Wake(_) if node.map.stage >= Stage::Starting && node.memory.parent != Parent::Sealed => {
                let is_hibernated = world.parent_activity == Activity::Hibernated;
                if is_hibernated && node.map.parent[at] && self.has(Rule::LaggardWakesParent) {
                    world.parent_activity = Activity::Woken;
                }
            }
            Step::EraseParent(_) if !node.map.parent[at] && node.memory.parent != Parent::Absent => {
                self.erase_parent(&mut node);
            }
            _ => {}
        }
        world.nodes[at] = node;
    }

    fn erase_parent(&self, node: &mut Node) {
        if node.memory.parent == Parent::Unsealed || !self.has(Rule::SealedParentErasesNothing) {
            node.memory.rows = Rows::Absent;
        }
        node.memory.parent = Parent::Absent;
        // The log goes only once the engine has flushed what replaces it.
        node.has_seal &= node.disk.parent == Parent::Unsealed;
    }

    /// Whether the parent keeps the child on node `at` from opening.
    fn is_claimed(&self, node: &Node, at: usize) -> bool {
        let is_empty_member = at != SPARE && node.map.parent[at] && node.memory.parent == Parent::Absent;
        let is_unflushed = node.disk != node.memory;
        (node.memory.parent == Parent::Unsealed && self.has(Rule::UnsealedParentClaims))
            || (is_empty_member && self.has(Rule::EmptyMemberClaims))
            || (is_unflushed && self.has(Rule::FlushPrecedesChild))
    }

    /// A step of the child's replica on node `at`.
    fn child_step(&self, world: &mut World, at: usize, step: Step) {
        let mut node = world.nodes[at];
        let is_listed = node.map.child[at] && (node.map.stage >= Stage::Starting || node.memory.has_child);
        let needs_snapshot = node.is_child_open && !node.has_child_log && world.map.child[at];
        match step {
            Step::OpenChild(_) if is_listed && !node.is_child_open && !self.is_claimed(&node, at) => {
                node.is_child_open = true;
                node.has_child_log |= node.memory.has_child || !self.has(Rule::ChildIsNeverBootstrapped);
            }
            Step::InstallChild(_) if needs_snapshot && self.child_has_leader(world) => {
                node.has_child_log = true;
                for engine in [&mut node.memory, &mut node.disk] {
                    engine.has_child = true;
                    engine.rows = Rows::OfChild;
                }
            }
            Step::EraseChild(_) if !node.map.child[at] && (node.memory.has_child || node.is_child_open) => {
                let is_unknown = node.map.stage == Stage::Whole && self.has(Rule::OnlyNewerMapErasesChild);
                if !is_unknown && (node.is_child_open || self.has(Rule::MovedChildIsErased)) {
                    node.is_child_open = false;
                    node.has_child_log = false;
                    node.memory.has_child = false;
                    node.memory.rows = Rows::Absent;
                }
            }
            _ => {}
        }
        world.nodes[at] = node;
    }
}

impl Node {
    fn runs_child(&self) -> bool {
        self.is_child_open && self.has_child_log
    }

    fn flush(&mut self) {
        self.disk = self.memory;
        self.has_seal &= self.disk.parent != Parent::Sealed;
    }

    /// Whether the node has, or can recover by itself, every write of the parent.
    fn has_copy(&self) -> bool {
        self.disk.rows >= Rows::OfParent
    }
}

impl World {
    fn has_sealed_replica(&self) -> bool {
        self.nodes.iter().any(|node| !node.is_dead && node.memory.parent == Parent::Sealed)
    }

    fn is_child_majority(&self, counts: impl Fn(&Node) -> bool) -> bool {
        let members = (0..NODES).filter(|at| self.map.child[*at]);
        members.filter(|at| !self.nodes[*at].is_dead && counts(&self.nodes[*at])).count() >= 2
    }
}

impl Model for Setup {
    type World = World;
    type Step = Step;

    fn start(&self) -> World {
        let map = Map { parent: [true, true, true, false], ..Map::default() };
        let current = Engine { parent: Parent::Unsealed, has_child: false, rows: Rows::OfParent };
        let laggard = match self.laggard {
            Laggard::Behind => Engine { rows: Rows::Outdated, ..current },
            Laggard::Empty => Engine::default(),
        };
        let engines = [current, current, laggard, Engine::default()];
        let nodes = engines.map(|engine| Node { map, memory: engine, disk: engine, ..Node::default() });
        World { map, nodes, ..World::default() }
    }

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![Plan, LogCancel, DropPlan, ReportSeal, ReportReady, AddChild, RemoveChild];
        steps.extend([RemoveParent, Hibernate, Die]);
        for at in 0..NODES {
            steps.extend([Seal(at), MoveParent(at), LearnMap(at), Flush(at), Crash(at)]);
            steps.extend([CatchUp(at), AppendSeal(at), ApplySeal(at), InstallSealed(at), Wake(at), EraseParent(at)]);
            steps.extend([OpenChild(at), InstallChild(at), EraseChild(at)]);
        }
        steps
    }

    fn step(&self, before: World, step: Step) -> World {
        use Step::*;
        let mut world = before;
        match step {
            LearnMap(at) => world.nodes[at].map = world.map,
            Flush(at) => world.nodes[at].flush(),
            Crash(at) => {
                world.nodes[at].memory = world.nodes[at].disk;
                world.nodes[at].is_child_open = false;
            }
            CatchUp(at) | AppendSeal(at) | ApplySeal(at) | InstallSealed(at) | Wake(at) | EraseParent(at) => {
                self.parent_step(&mut world, at, step);
            }
            OpenChild(at) | InstallChild(at) | EraseChild(at) => self.child_step(&mut world, at, step),
            _ => self.cluster_step(&mut world, step),
        }
        world.nodes[0].map = world.map;
        world.nodes[0].flush();
        if !world.map.parent[SPARE] && !world.map.child[SPARE] {
            // Which map an unused node has makes no difference.
            world.nodes[SPARE].map = before.nodes[SPARE].map;
        }
        if before.nodes[1].is_dead && world.nodes[1] != before.nodes[1] {
            return before;
        }
        world
    }

    fn is_fault(step: Step) -> bool {
        matches!(step, Step::Crash(_) | Step::Die)
    }

    fn violation(&self, world: &World, is_final: bool) -> Option<&'static str> {
        for node in &world.nodes {
            if node.runs_child() && node.memory.rows != Rows::OfChild {
                return Some("a child lacks its rows");
            }
        }
        if world.nodes.iter().filter(|node| node.has_copy()).count() < 2 {
            return Some("one failure loses rows");
        }
        if !is_final {
            return None;
        }
        for (at, node) in world.nodes.iter().enumerate() {
            if node.is_dead || !world.is_sealed {
                continue;
            }
            if world.map.child[at] && !node.runs_child() {
                return Some("a child never starts");
            }
            if !world.map.child[at] && node.disk.rows != Rows::Absent {
                return Some("rows are left");
            }
        }
        if world.map.stage != Stage::Ready && world.map.stage != Stage::Cancelled {
            return Some("the split never ends");
        }
        None
    }
}
