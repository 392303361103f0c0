//! What is in flight for a stream: gets of a shard with a leader, each by itself; the writes of a frame to one shard
//! together, and so the gets of one without a leader.
//!
//! **Invariant.** Every call of a frame becomes one answer: refused at once, or answered when its work is done or its
//! deadline has passed. Its share of the node is given back at that moment.

use crate::{
    admission::Permit,
    metrics::Op,
    router::ShardRoute,
    rpc::{
        calls::{AskedWrite, Changes, Get, Patience, no_answer},
        convert::{answer, asked::AskedId},
        deadline,
        door::{Asked, Door, Entered, Terms},
        status,
    },
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::{
    MergeRule, Mode, ReadError, ReadLevel, Refused, ShardId, Stamp, WriteAck, WriteError,
    frame::{Body, Call, Failure, Operation, Outcome, Request, RequestIdSuffix, Response, WireReceipt},
};
use kvorum_consensus::{Replicator, RequestContext, replicator::MultiGetResult};
use kvorum_storage::{Entry, WriteCommand};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Gets that are answered together: their values are all in memory at once, which a stream bounds.
const GETS_MAX: usize = 32;

/// A call that was let in.
pub struct Admitted {
    /// What the client calls it.
    id: u64,
    /// What it is.
    pub op: Op,
    /// Its bytes in its frame.
    pub bytes: usize,
    /// When its frame was read.
    pub started: Instant,
    patience: Patience,
    _permit: Permit,
}

/// What a shard has answered. Each answer is made when it is told: all at once would not stay in the processor's cache.
enum Outcomes {
    Each(Box<dyn ExactSizeIterator<Item = Outcome> + Send>),
    /// Plain values, with one receipt but for their versions.
    Values(Vec<Option<Entry>>, Box<WireReceipt>),
}

/// What came of waiting.
pub struct Done {
    /// `None` = answered already.
    calls: Vec<Option<Admitted>>,
    outcomes: Outcomes,
    /// What else is waited for.
    rest: Option<Work>,
}

/// Something in flight.
pub enum Work {
    /// One read.
    Get(Box<Getting>),
    /// Calls of one frame that one shard answers together.
    Together(Together),
}

/// One read.
pub struct Getting {
    entered: Arc<Entered>,
    call: Admitted,
    get: Get,
}

/// Calls of one frame that one shard answers together: writes, or gets.
pub struct Together {
    entered: Arc<Entered>,
    shard: ShardId,
    /// In the order in which they were handed over; `None` = answered already.
    calls: Vec<Option<Admitted>>,
    answering: BoxFuture<'static, Outcomes>,
}

/// What became of a call, or of several.
pub enum Begun {
    /// It was not let in.
    Refused {
        /// What it is.
        op: Op,
        /// When its frame was read.
        started: Instant,
        /// Why.
        answer: Box<Response>,
    },
    /// It is in flight now.
    Work(Work),
}

/// Calls to one shard, before they are handed over.
struct Gathered<T> {
    replicator: Arc<dyn Replicator>,
    route: Arc<ShardRoute>,
    calls: Vec<Option<Admitted>>,
    asked: Vec<T>,
}

/// Calls are answered together if they are of one shard, one epoch and one acknowledgement, or level.
#[derive(Default)]
struct Gatherings {
    writes: BTreeMap<(ShardId, u64, WriteAck), Gathered<WriteCommand>>,
    gets: BTreeMap<(ShardId, u64, ReadLevel), Gathered<Bytes>>,
}

/// What a frame says for all of its calls.
struct Frame<'a> {
    door: &'a Door,
    entered: Arc<Entered>,
    client: u128,
    lowest_unanswered: u64,
    started: Instant,
    /// Whether the stamp of every first attempt is fine.
    has_fine_stamps: bool,
    /// How many there are.
    calls: usize,
}

/// Lets the calls of a frame in, shows them the way and hands them over, one after the other: what became of the first
/// ones is told before the last ones are looked at.
pub fn begin(door: &Door, request: Request, mut tell: impl FnMut(Begun)) {
    let started = Instant::now();
    let newest = request.calls.iter().map(first_sent).max().unwrap_or_default();
    let asked = Asked {
        keyspace: request.keyspace,
        stamp: request.stamp,
        trace: request.traceparent,
        session_token: request.session_token,
    };
    let refused = |id: u64, op: Op, failure: Failure| Begun::Refused {
        op,
        started,
        answer: Box::new(Response { id, outcome: Outcome::Failed(failure) }),
    };
    let mut entered = match door.enter(asked) {
        Ok(entered) => entered,
        Err(why) => {
            let failure = status::refusal(&why);
            return request.calls.iter().for_each(|call| tell(refused(call.id, op_of(&call.body), failure.clone())));
        }
    };
    let has_fine_stamps = door.observe(newest).is_ok();
    if has_fine_stamps {
        entered.stamp = entered.stamp.max(newest);
    }
    let frame = Frame {
        door,
        entered: Arc::new(entered),
        client: request.client,
        lowest_unanswered: request.lowest_unanswered,
        started,
        has_fine_stamps,
        calls: request.calls.len(),
    };
    let mut gathered = Gatherings::default();
    for call in request.calls {
        let (id, op) = (call.id, op_of(&call.body));
        match frame.prepare(call, &mut gathered) {
            Ok(Some(get)) => tell(Begun::Work(get)),
            Ok(None) => {}
            Err(failure) => tell(refused(id, op, failure)),
        }
    }
    let Gatherings { writes, gets } = gathered;
    for ((_, epoch, ack), writes) in writes {
        tell(Begun::Work(frame.hand_over(writes, epoch, ack)));
    }
    for ((_, epoch, level), gets) in gets {
        tell(Begun::Work(frame.ask_for(gets, epoch, level)));
    }
}

fn first_sent(call: &Call) -> Stamp {
    match &call.body {
        Body::Get { .. } => Stamp::default(),
        Body::Single { request, .. } | Body::Batch { request, .. } => {
            request.map_or(Stamp::default(), |parts| parts.first_sent)
        }
    }
}

fn op_of(body: &Body) -> Op {
    match body {
        Body::Get { .. } => Op::Get,
        Body::Single { operation: Operation::Put { .. }, .. } => Op::Put,
        Body::Single { operation: Operation::Delete { .. }, .. } => Op::Delete,
        Body::Single { operation: Operation::Increment { .. }, .. } => Op::Increment,
        Body::Single { operation: Operation::Add { .. } | Operation::Remove { .. }, .. } | Body::Batch { .. } => {
            Op::Batch
        }
    }
}

impl Frame<'_> {
    /// Prepares a call: a get is work by itself, a write joins those of its shard.
    fn prepare(&self, call: Call, gathered: &mut Gatherings) -> Result<Option<Work>, Failure> {
        if !self.has_fine_stamps {
            self.door.observe(first_sent(&call)).map_err(|refused| status::refusal(&refused))?;
        }
        let admitted = self.admit(&call).map_err(|refused| status::refusal(&refused))?;
        let hall = Some(self.entered.hall.as_ref());
        let (parts, changes) = match call.body {
            Body::Get { key, level } => {
                let way = self.door.prepare_get(&self.entered, &key, level, call.epoch);
                let way = way.map_err(|error| status::read_failure(&error, hall))?;
                if self.entered.keyspace.row.mode == Mode::Ap {
                    let terms = (way.route.row.shard, call.epoch, way.level);
                    let gets = gathered.gets.entry(terms).or_insert_with(|| {
                        Gathered::new(way.replicator.clone(), way.route.clone(), self.calls.min(GETS_MAX))
                    });
                    gets.add(admitted, way.key);
                    let full = if gets.calls.len() < GETS_MAX { None } else { gathered.gets.remove(&terms) };
                    return Ok(full.map(|gets| self.ask_for(gets, call.epoch, way.level)));
                }
                let getting = Getting { entered: self.entered.clone(), call: admitted, get: way.taken(call.epoch) };
                return Ok(Some(Work::Get(Box::new(getting))));
            }
            Body::Single { request, operation } => (request, Changes::Single(operation)),
            Body::Batch { request, operations } => (request, Changes::Batch(operations)),
        };
        let id = parts.map(|parts| self.request_id(parts));
        let asked = AskedWrite { id, changes, terms: Terms { epoch: call.epoch, ack: call.ack } };
        let write = self.door.prepare_write(&self.entered, asked);
        let write = write.map_err(|error| status::write_failure(&error, hall))?;
        let writes = gathered.writes.entry((write.route.row.shard, write.epoch, write.ack));
        writes
            .or_insert_with(|| Gathered::new(write.replicator, write.route, self.calls.min(GETS_MAX)))
            .add(admitted, write.command);
        Ok(None)
    }

    fn admit(&self, call: &Call) -> Result<Admitted, Refused> {
        let budget = deadline::call(call.deadline_ms, &self.door.limits);
        let bytes = call.size();
        Ok(Admitted {
            id: call.id,
            op: op_of(&call.body),
            bytes,
            started: self.started,
            patience: Patience { shard: budget.shard, until: self.started + budget.door },
            _permit: self.door.admit(bytes)?,
        })
    }

    fn request_id(&self, parts: RequestIdSuffix) -> AskedId {
        AskedId { client: self.client, lowest_unanswered: self.lowest_unanswered, parts }
    }

    fn hand_over(&self, writes: Gathered<WriteCommand>, epoch: u64, ack: WriteAck) -> Work {
        let context = RequestContext { ack, ..self.entered.context(&writes.route, epoch, writes.patience()) };
        let Gathered { replicator, asked, route, calls } = writes;
        let entered = self.entered.clone();
        let answering = async move {
            let decided = replicator.write_many(asked, context).await.into_iter();
            let outcomes = decided.map(move |written| {
                let written = written.and_then(|written| answer::written(written, entered.keyspace_id()));
                written.unwrap_or_else(|error| unwritten(&error, &entered))
            });
            Outcomes::Each(Box::new(outcomes))
        };
        let (entered, shard) = (self.entered.clone(), route.row.shard);
        Work::Together(Together { entered, shard, calls, answering: Box::pin(answering) })
    }

    fn ask_for(&self, gets: Gathered<Bytes>, epoch: u64, level: ReadLevel) -> Work {
        let context = self.entered.context(&gets.route, epoch, gets.patience());
        let Gathered { replicator, asked, route, calls } = gets;
        let entered = self.entered.clone();
        let answering = async move {
            // Nobody else needs to know what was asked for.
            let keys = if entered.keyspace.row.merge == MergeRule::Siblings { asked.clone() } else { Vec::new() };
            let read = match replicator.get_many(asked, level, context).await {
                MultiGetResult::SharedReceipt { entries, receipt } if entered.keyspace.row.merge == MergeRule::Lww => {
                    let delivered = WireReceipt { keyspace: entered.keyspace_id(), receipt };
                    return Outcomes::Values(entries, Box::new(delivered));
                }
                read => read.into_per_key(),
            };
            let outcomes = read.into_iter().enumerate().map(move |(place, read)| match read {
                Ok(found) => answer::found(found, keys.get(place).map_or(&[], |key| key), &entered.keyspace.row),
                Err(error) => unread(&error, &entered),
            });
            Outcomes::Each(Box::new(outcomes))
        };
        let (entered, shard) = (self.entered.clone(), route.row.shard);
        Work::Together(Together { entered, shard, calls, answering: Box::pin(answering) })
    }
}

impl<T> Gathered<T> {
    /// With room for so many calls.
    fn new(replicator: Arc<dyn Replicator>, route: Arc<ShardRoute>, calls: usize) -> Self {
        let (calls, asked) = (Vec::with_capacity(calls), Vec::with_capacity(calls));
        Gathered { replicator, route, calls, asked }
    }

    fn add(&mut self, call: Admitted, asked: T) {
        self.calls.push(Some(call));
        self.asked.push(asked);
    }

    /// The shard is given the longest patience of them; shorter ones are answered by the door when theirs ends.
    fn patience(&self) -> Duration {
        self.calls.iter().flatten().map(|call| call.patience.shard).max().unwrap_or_default()
    }
}

impl Work {
    /// Calls in it.
    #[must_use]
    pub fn calls(&self) -> usize {
        match self {
            Work::Get(_) => 1,
            Work::Together(together) => together.calls.iter().flatten().count(),
        }
    }

    /// Bytes of its calls.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Work::Get(getting) => getting.call.bytes,
            Work::Together(together) => together.calls.iter().flatten().map(|call| call.bytes).sum(),
        }
    }

    /// Its answers if they are known without waiting: nearly always those of gets together that one replica answers.
    /// What is not known yet goes on with [`Work::run`].
    ///
    /// # Errors
    /// The work, if it is not known.
    pub fn at_once(self) -> Result<Done, Work> {
        match self {
            Work::Together(mut together) if together.is_read() => match (&mut together.answering).now_or_never() {
                Some(outcomes) => Ok(together.answered(outcomes)),
                None => Err(Work::Together(together)),
            },
            work => Err(work),
        }
    }

    /// Waits until something of it is answered.
    pub async fn run(self) -> Done {
        match self {
            Work::Get(getting) => getting.run().await,
            Work::Together(together) => together.run().await,
        }
    }
}

impl Getting {
    async fn run(self) -> Done {
        let Getting { entered, call, get } = self;
        let read = get.run(&entered, call.patience).await;
        let outcome = std::iter::once(read.unwrap_or_else(|error| unread(&error, &entered)));
        Done { calls: vec![Some(call)], outcomes: Outcomes::Each(Box::new(outcome)), rest: None }
    }
}

impl Together {
    fn is_read(&self) -> bool {
        self.calls.iter().flatten().next().is_some_and(|call| call.op == Op::Get)
    }

    async fn run(mut self) -> Done {
        let first = self.calls.iter().flatten().map(|call| call.patience.until).min();
        let first = first.expect("what is waited for has a call that is not answered");
        match timeout_at(first, &mut self.answering).await {
            Ok(outcomes) => self.answered(outcomes),
            Err(_) => self.overdue(),
        }
    }

    fn answered(self, outcomes: Outcomes) -> Done {
        Done { calls: self.calls, outcomes, rest: None }
    }

    /// Answers those whose time is up with what is known of them, which is nothing.
    fn overdue(mut self) -> Done {
        let now = Instant::now();
        let (mut calls, mut outcomes) = (Vec::new(), Vec::new());
        for place in &mut self.calls {
            if let Some(call) = place.take_if(|call| call.patience.until <= now) {
                let (shard, deadline) = (self.shard, call.patience.shard);
                let outcome = if call.op == Op::Get {
                    unread(&ReadError::DeadlineExceeded { shard, deadline }, &self.entered)
                } else {
                    unwritten(&no_answer(shard, call.patience), &self.entered)
                };
                calls.push(Some(call));
                outcomes.push(outcome);
            }
        }
        let is_over = self.calls.iter().all(Option::is_none);
        let outcomes = Outcomes::Each(Box::new(outcomes.into_iter()));
        Done { calls, outcomes, rest: (!is_over).then_some(Work::Together(self)) }
    }
}

impl Done {
    /// Tells each call its answer; gives what is still to be waited for.
    pub fn tell(self, mut tell: impl FnMut(&Admitted, &Response)) -> Option<Work> {
        match self.outcomes {
            Outcomes::Each(outcomes) => {
                for (call, outcome) in waiting(&self.calls, outcomes) {
                    tell(call, &Response { id: call.id, outcome });
                }
            }
            // One answer serves all: it is as large as most values.
            Outcomes::Values(entries, delivered) => {
                let outcome = Outcome::Found { delivered: *delivered, entry: None, context: Bytes::new() };
                let mut told = Response { id: 0, outcome };
                for (call, stored) in waiting(&self.calls, entries.into_iter()) {
                    if let Outcome::Found { delivered, entry, .. } = &mut told.outcome {
                        delivered.receipt.version = stored.as_ref().map(|stored| stored.version);
                        *entry = stored.filter(|stored| !stored.is_deleted()).map(answer::entry);
                    }
                    told.id = call.id;
                    tell(call, &told);
                }
            }
        }
        self.rest
    }
}

/// The calls that are not answered yet, each with what the shard says to it.
fn waiting<T>(
    calls: &[Option<Admitted>],
    said: impl ExactSizeIterator<Item = T>,
) -> impl Iterator<Item = (&Admitted, T)> {
    assert_eq!(said.len(), calls.len(), "a shard answers everything that it is asked");
    calls.iter().zip(said).filter_map(|(call, said)| Some((call.as_ref()?, said)))
}

fn unwritten(error: &WriteError, entered: &Entered) -> Outcome {
    Outcome::Failed(status::write_failure(error, Some(&entered.hall)))
}

fn unread(error: &ReadError, entered: &Entered) -> Outcome {
    Outcome::Failed(status::read_failure(error, Some(&entered.hall)))
}
