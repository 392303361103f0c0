//! The versioned entry stored under a key, and its conflict resolution.
//!
//! ```text
//!   │ 1 │ flags │ version (24) │ number (8)? │ expires_ms (8)? │ rule (1)? │ value … │
//!   │ 2 │ flags │ version (24) │ number (8)? │ expires_ms (8)? │ rule (1)? │ traits │ descriptor? │
//!       │ touch (24)? │ value … │
//!   traits: bit 0 has a descriptor, 1 is protected, 2 has a touch
//!   flags: bit 0 has a value, 1 expires, 2 has a number, 3 has a rule, 4 to 7 codec (0 plain)
//! ```
//!
//! Unless the merge rule is last-writer-wins (LWW), the value is an encoded [`CrdtState`].
//!
//! **Invariant.** [`Entry::merge`] is the only place that resolves conflicts.

use crate::{
    bounds::IMPLIED_TTL_MS,
    codec::{Reader, Writer, field::Field, flag},
    crdt::{self, CrdtState, StateReader},
    error::StorageError,
    planted,
};
use bytes::Bytes;
use kvorum_api::{
    Dot, Expiry, MergeRule, Version, VersionVector,
    collection::{Descriptor, Paging},
};
use std::sync::Arc;

/// The format of an entry without traits, which every release reads.
const FORMAT: u8 = 1;
const FORMAT_WITH_TRAITS: u8 = 2;

const HAS_VALUE: u8 = 1;
const EXPIRES: u8 = 2;
const HAS_NUMBER: u8 = 4;
const HAS_RULE: u8 = 8;

const HAS_DESCRIPTOR: u8 = 1;
const IS_PROTECTED: u8 = 2;
const HAS_TOUCH: u8 = 4;

/// What is stored under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub version: Version,
    /// The value, or `None` for a tombstone (AP only).
    pub value: Option<Bytes>,
    /// The entry expires when the shard's logged time reaches this, in Unix milliseconds. A CRDT's follows from its
    /// state.
    pub expires_ms: Option<u64>,
    /// AP: the coordinator's write counter in this shard; with the actor of [`Entry::last_write`] it forms the entry's
    /// [`Dot`]. CP: the lease that the key is attached to, or 0.
    pub number: u64,
    /// How concurrent entries merge (AP). Unless LWW, the value is an encoded [`CrdtState`].
    pub rule: MergeRule,
    /// Set if it is a hash, set, sorted set or list (CP). The value is then JSON: its elements, or a summary.
    pub collection: Option<Arc<Descriptor>>,
    /// Whether it may be a lock, and so is never evicted (CP).
    pub is_protected: bool,
    /// AP under LWW: the version of the touch that set the expiry, if the put did not. Needs feature version 7.
    pub touch: Option<Arc<Version>>,
}

/// Distinguishes an entry from every other entry of the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryDigest {
    /// The entry's version. For a CRDT this is the highest merged version, which different states can share.
    pub version: Version,
    /// A hash of the CRDT's causal context; 0 for LWW.
    pub context_hash: u64,
    /// As [`Entry::touch`].
    pub touch: Option<Version>,
}

impl EntryDigest {
    /// The digest of an LWW entry that was not touched.
    #[must_use]
    pub fn plain(version: Version) -> Self {
        EntryDigest { version, context_hash: 0, touch: None }
    }

    /// Whether this entry is known to make `other` redundant.
    #[must_use]
    pub fn covers(&self, other: &EntryDigest) -> bool {
        if self.context_hash == 0 { (self.version, self.touch) >= (other.version, other.touch) } else { self == other }
    }
}

impl Entry {
    /// A string or tombstone under LWW, without a number.
    #[must_use]
    pub fn plain(version: Version, value: Option<Bytes>, expires_ms: Option<u64>) -> Self {
        let rule = MergeRule::Lww;
        Entry { version, value, expires_ms, number: 0, rule, collection: None, is_protected: false, touch: None }
    }

    /// This entry with the expiry that the write `touch` gives it. It keeps its version, so that it loses to every put
    /// and delete that it would have lost to.
    #[must_use]
    pub fn touched(self, touch: Version, expires_ms: Option<u64>) -> Self {
        if planted!("touch-rewrites-value") {
            return Entry { version: touch, expires_ms, ..self };
        }
        Entry { touch: Some(Arc::new(touch)), expires_ms, ..self }
    }

    /// The version of its touch, or else its own. Its stamp is the highest in the entry.
    #[inline]
    #[must_use]
    pub fn last_write(&self) -> Version {
        self.touch.as_deref().copied().unwrap_or(self.version)
    }

    /// An entry that holds a CRDT state.
    #[must_use]
    pub fn from_crdt(rule: MergeRule, version: Version, number: u64, state: &CrdtState) -> Self {
        Entry { number, rule, ..Entry::plain(version, Some(state.encode(rule)), state.expires_ms()) }
    }

    /// Resolves a conflict: under LWW the higher version wins, and among equals the later touch. CRDT states are
    /// merged. Commutative, associative and idempotent.
    #[must_use]
    pub fn merge(self, other: Entry) -> Entry {
        if self.rule != other.rule {
            // A keyspace has only one rule, but replicas would converge even if the rules differed.
            return if other.rule > self.rule { other } else { self };
        }
        let crdt = if self.rule == MergeRule::Lww { None } else { self.merge_crdt(&other) };
        let newer = if (other.version, &other.touch) > (self.version, &self.touch) { other } else { self };
        match crdt {
            Some((value, expires_ms)) => Entry { value: Some(value), expires_ms, ..newer },
            None => newer,
        }
    }

    /// The encoded merge of two CRDT states, and its expiry. A state from before a collection adds nothing to one from
    /// after it. A state that includes the other, as most writes do, is kept without decoding either. `None` if they
    /// are equal.
    fn merge_crdt(&self, other: &Entry) -> Option<(Bytes, Option<u64>)> {
        if self.value == other.value {
            return None;
        }
        let ours = self.inspect_state(Ok)?;
        let theirs = other.inspect_state(Ok)?;
        let kept = |entry: &Entry| Some((entry.value.clone()?, entry.expires_ms));
        if ours.succeeds(other.version) {
            return kept(self);
        }
        if theirs.succeeds(self.version) || theirs.includes(&ours) {
            return kept(other);
        }
        if ours.includes(&theirs) {
            return kept(self);
        }
        let merged = self.crdt()?.merge(other.crdt()?);
        Some((merged.encode(self.rule), merged.expires_ms()))
    }

    /// The decoded CRDT state; `None` under LWW.
    #[must_use]
    pub fn crdt(&self) -> Option<CrdtState> {
        self.inspect_state(StateReader::into_state)
    }

    /// What `read` finds in the encoded CRDT state; `None` under LWW.
    pub(crate) fn inspect_state<'a, T>(
        &'a self,
        read: impl FnOnce(StateReader<'a>) -> Result<T, StorageError>,
    ) -> Option<T> {
        if self.rule == MergeRule::Lww {
            return None;
        }
        let stored = self.value.as_ref().expect("a CRDT entry has a state");
        let found = StateReader::open(self.rule, stored).and_then(read);
        Some(found.expect("CRDT state is validated when the entry is decoded"))
    }

    #[must_use]
    pub fn digest(&self) -> EntryDigest {
        let context_hash = match (self.rule, &self.value) {
            (MergeRule::Lww, _) | (_, None) => 0,
            (_, Some(stored)) => crdt::context_hash(stored),
        };
        EntryDigest { version: self.version, context_hash, touch: self.touch.as_deref().copied() }
    }

    /// Whether this is a tombstone or a CRDT with no visible value.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.value.is_none() || self.inspect_state(StateReader::has_values) == Some(false)
    }

    /// The dot of the write that produced this entry (AP only).
    #[must_use]
    pub fn dot(&self) -> Option<Dot> {
        (self.number > 0).then_some(Dot { actor: self.last_write().actor, number: self.number })
    }

    /// Adds the dots that a holder of this entry has seen to `vector`: the entry's own and, for a CRDT, the latest of
    /// each actor.
    pub fn add_dots_to(&self, vector: &mut VersionVector) {
        if let Some(dot) = self.dot() {
            vector.add(dot);
        }
        self.inspect_state(|state| {
            for dot in state.latest_dots() {
                vector.add(dot);
            }
            Ok(())
        });
    }

    /// Whether the entry has expired at the shard's logged time `time_ms`.
    #[must_use]
    pub fn is_expired_at(&self, time_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= time_ms)
    }

    /// The expiry, unless it is an implied one ([`IMPLIED_TTL_MS`]) or the imported copy of one.
    #[inline]
    #[must_use]
    pub fn own_expires_ms(&self) -> Option<u64> {
        Expiry::own_ms(self.expires_ms.filter(|expires_ms| *expires_ms < IMPLIED_TTL_MS))
    }

    /// Where the elements are, if it is a large collection.
    #[must_use]
    pub fn paging(&self) -> Option<&Paging> {
        self.collection.as_ref()?.paging.as_ref()
    }

    /// The generation of its pages, if it has any.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        self.paging().map(|paging| paging.generation)
    }

    /// The size of its value and descriptor.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len) + self.collection.as_deref().map_or(0, Descriptor::encoded_bytes)
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(self.format(), self.encoded_bytes());
        self.put_fields(&mut writer);
        writer.finish()
    }

    /// Appends the encoded entry to another record, with a length prefix.
    pub(crate) fn encode_into(&self, writer: &mut Writer) {
        writer.count(self.encoded_bytes());
        writer.u8(self.format());
        self.put_fields(writer);
    }

    fn traits(&self) -> u8 {
        flag(HAS_DESCRIPTOR, self.collection.is_some())
            | flag(IS_PROTECTED, self.is_protected)
            | flag(HAS_TOUCH, self.touch.is_some())
    }

    fn format(&self) -> u8 {
        if self.traits() == 0 { FORMAT } else { FORMAT_WITH_TRAITS }
    }

    /// The size of [`Entry::encode`]'s output.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let rule = usize::from(self.rule != MergeRule::Lww);
        let more = if self.number > 0 { 8 } else { 0 } + self.expires_ms.map_or(0, |_| 8) + rule;
        let touch = if self.touch.is_some() { Version::BYTES } else { 0 };
        let descriptor_length = if self.collection.is_some() { 4 } else { 0 };
        let traits = usize::from(self.traits() != 0) + descriptor_length + touch;
        2 + Version::BYTES + more + traits + self.value_bytes()
    }

    fn put_fields(&self, writer: &mut Writer) {
        let flags = flag(HAS_VALUE, self.value.is_some()) | flag(EXPIRES, self.expires_ms.is_some());
        writer.u8(flags | flag(HAS_NUMBER, self.number > 0) | flag(HAS_RULE, self.rule != MergeRule::Lww));
        writer.version(self.version);
        if self.number > 0 {
            writer.u64(self.number);
        }
        if let Some(expires_ms) = self.expires_ms {
            writer.u64(expires_ms);
        }
        if self.rule != MergeRule::Lww {
            writer.u8(rule_number(self.rule));
        }
        if self.traits() != 0 {
            writer.u8(self.traits());
            if let Some(descriptor) = &self.collection {
                descriptor.put(writer);
            }
            if let Some(touch) = &self.touch {
                writer.version(**touch);
            }
        }
        if let Some(value) = &self.value {
            writer.rest(value);
        }
    }

    /// The reverse of [`Entry::encode`]. The value shares the memory of `bytes`.
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let (mut reader, format) = Reader::open_up_to("entry", bytes, FORMAT_WITH_TRAITS)?;
        let flags = reader.flags(HAS_VALUE | EXPIRES | HAS_NUMBER | HAS_RULE)?;
        let version = reader.version()?;
        let number = if flags & HAS_NUMBER != 0 { reader.u64()? } else { 0 };
        if flags & HAS_NUMBER != 0 && number == 0 {
            return Err(reader.format_error("a dot with number 0"));
        }
        let expires_ms = if flags & EXPIRES != 0 { Some(reader.u64()?) } else { None };
        let rule = if flags & HAS_RULE != 0 { Some(reader.u8()?) } else { None };
        let rule = match rule.map(|number| (number, rule_of(number))) {
            None => MergeRule::Lww,
            Some((_, Some(rule))) => rule,
            Some((number, None)) => return Err(reader.format_error(format!("merge rule {number}"))),
        };
        let mut traits = 0;
        if format == FORMAT_WITH_TRAITS {
            traits = reader.flags(HAS_DESCRIPTOR | IS_PROTECTED | HAS_TOUCH)?;
            if traits == 0 {
                return Err(reader.format_error("format 2 without traits"));
            }
        }
        let collection = if traits & HAS_DESCRIPTOR != 0 { Some(Field::get(&mut reader)?) } else { None };
        let touch = if traits & HAS_TOUCH != 0 { Some(Arc::new(reader.version()?)) } else { None };
        let value = if flags & HAS_VALUE != 0 { Some(reader.rest()) } else { None };
        if rule != MergeRule::Lww {
            let state = value.clone().unwrap_or_default();
            StateReader::open(rule, &state)?.validate()?;
        }
        reader.end()?;
        let is_protected = traits & IS_PROTECTED != 0;
        Ok(Entry { version, value, expires_ms, number, rule, collection, is_protected, touch })
    }
}

/// The stored number of a rule. LWW is never written: it is implied when the field is absent.
fn rule_number(rule: MergeRule) -> u8 {
    match rule {
        MergeRule::Lww => 0,
        MergeRule::Siblings => 1,
        MergeRule::Counter => 2,
        MergeRule::Set => 3,
        MergeRule::Typed => 4,
    }
}

fn rule_of(number: u8) -> Option<MergeRule> {
    MergeRule::ALL.into_iter().find(|rule| *rule != MergeRule::Lww && rule_number(*rule) == number)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        crdt::{CrdtOp, CrdtWrite},
        mutate::raw_and_mutated,
    };
    use kvorum_api::{Actor, NodeId, Stamp, StartCount};
    use proptest::prelude::*;

    pub(crate) fn any_entry() -> impl Strategy<Value = Entry> {
        let version = (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(stamp, node, start)| Version {
            stamp: Stamp(stamp),
            actor: Actor { node: NodeId(node), start: StartCount(start) },
        });
        let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from));
        let number = prop_oneof![Just(0), any::<u64>()];
        let plain = (version, value, any::<Option<u64>>(), number).prop_map(|(version, value, expires_ms, number)| {
            Entry { number, ..Entry::plain(version, value, expires_ms) }
        });
        let crdt = (plain.clone(), any_crdt())
            .prop_map(|(plain, state)| Entry::from_crdt(MergeRule::Set, plain.version, plain.number, &state));
        let touched = (plain.clone(), plain.clone()).prop_map(|(entry, by)| entry.touched(by.version, by.expires_ms));
        prop_oneof![3 => plain, 1 => crdt, 1 => touched]
    }

    fn any_crdt() -> impl Strategy<Value = CrdtState> {
        proptest::collection::vec((1u64..4, 1u64..9, 0u8..3, any::<bool>()), 0..6).prop_map(|writes| {
            let mut state = CrdtState::default();
            for (node, number, element, adds) in writes {
                let dot = Dot { actor: Actor { node: NodeId(node), start: StartCount(1) }, number };
                let element = Bytes::from(vec![element]);
                let operation = if adds { CrdtOp::Add(element) } else { CrdtOp::Remove(element) };
                state.change(CrdtWrite::timeless(MergeRule::Set, dot), operation).unwrap();
            }
            state
        })
    }

    proptest! {
        #[test]
        fn merge_is_idempotent_commutative_and_associative(a in any_entry(), b in any_entry(), c in any_entry()) {
            // A version is issued once, so equal versions are equal entries.
            prop_assume!(a.version != b.version && b.version != c.version && a.version != c.version);
            prop_assert_eq!(a.clone().merge(a.clone()), a.clone());
            prop_assert_eq!(a.clone().merge(b.clone()), b.clone().merge(a.clone()));
            prop_assert_eq!(a.clone().merge(b.clone()).merge(c.clone()), a.merge(b.merge(c)));
        }

        #[test]
        fn merge_of_entries_has_the_bytes_of_the_merged_states(a in any_crdt(), b in any_crdt(), c in any_crdt()) {
            let entry = |state: &CrdtState| Entry::from_crdt(MergeRule::Set, Version::default(), 1, state);
            // These states reuse dots, so a context that covers another does not imply that its state includes it.
            for later in [c, a.clone().merge(b)] {
                let expected = entry(&a.clone().merge(later.clone()));
                prop_assert_eq!(&entry(&a).merge(entry(&later)), &expected);
                prop_assert_eq!(&entry(&later).merge(entry(&a)), &expected);
            }
        }

        #[test]
        fn entry_round_trips(entry in any_entry()) {
            prop_assert_eq!(entry.encode().len(), entry.encoded_bytes());
            prop_assert_eq!(Entry::decode(entry.encode()).unwrap(), entry);
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let version = Version::default();
        let rule = MergeRule::Lww;
        let valid = Entry { number: 5, rule, ..Entry::plain(version, Some("value".into()), Some(4)) }.encode();
        let crdt = Entry::from_crdt(MergeRule::Set, version, 5, &sample_set()).encode();
        bolero::check!().with_iterations(4_000).with_max_len(100).for_each(|input: &[u8]| {
            for bytes in [raw_and_mutated(&valid, input), raw_and_mutated(&crdt, input)].concat() {
                if let Ok(entry) = Entry::decode(bytes.clone()) {
                    assert_eq!(entry.encode(), bytes);
                    let _ = (entry.is_deleted(), entry.clone().merge(entry));
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let entry = Entry::plain(
            Version { stamp: Stamp(1), actor: Actor { node: NodeId(2), start: StartCount(3) } },
            Some("v".into()),
            Some(4),
        );
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 3,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 4,  b'v',
        ];
        assert_eq!(entry.encode(), fixture);
        assert_eq!(Entry::decode(Bytes::from_static(fixture)).unwrap(), entry);
        let numbered = Entry { number: 5, expires_ms: None, ..entry };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 5,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 5,  b'v',
        ];
        assert_eq!(numbered.encode(), fixture);
        assert_eq!(numbered.dot().map(|dot| (dot.actor, dot.number)), Some((numbered.version.actor, 5)));
        let crdt = Entry::from_crdt(MergeRule::Set, numbered.version, 5, &sample_set());
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 13,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 5,  3,
            1,  0, 0, 0, 36,  0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,
            0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 5,
            0, 0, 0, 4,  b'm', b'i', b'l', b'k',
        ];
        assert_eq!(crdt.encode(), fixture);
        assert_eq!(Entry::decode(Bytes::from_static(fixture)).unwrap(), crdt);
    }

    fn version_at(stamp: u64, node: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor { node: NodeId(node), start: StartCount(3) } }
    }

    #[test]
    fn touched_entry_golden_bytes() {
        let put = Entry { number: 5, ..Entry::plain(version_at(1, 2), Some("v".into()), None) };
        let entry = put.touched(version_at(6, 7), Some(4));
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2, 7,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 4,
            4,  0, 0, 0, 0, 0, 0, 0, 6,  0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 3,  b'v',
        ];
        assert_eq!(entry.encode(), fixture);
        assert_eq!(Entry::decode(Bytes::from_static(fixture)).unwrap(), entry);
        assert_eq!(entry.dot().map(|dot| dot.actor.node), Some(NodeId(7)));
    }

    #[test]
    fn touch_beats_only_earlier_touches_of_its_value() {
        let put = Entry::plain(version_at(1, 1), Some("old".into()), Some(10));
        let in_order = [
            put.clone(),
            put.clone().touched(version_at(5, 2), Some(30)),
            put.touched(version_at(9, 1), Some(20)),
            Entry::plain(version_at(2, 3), Some("new".into()), None),
            Entry::plain(version_at(3, 3), None, None),
        ];
        for (index, later) in in_order.iter().enumerate() {
            for earlier in &in_order[..index] {
                assert_eq!(&earlier.clone().merge(later.clone()), later);
                assert_eq!(&later.clone().merge(earlier.clone()), later);
                assert!(later.digest().covers(&earlier.digest()) && !earlier.digest().covers(&later.digest()));
            }
        }
    }

    fn sample_set() -> CrdtState {
        let mut state = CrdtState::default();
        let dot = Dot { actor: Actor { node: NodeId(2), start: StartCount(3) }, number: 5 };
        state.change(CrdtWrite::timeless(MergeRule::Set, dot), CrdtOp::Add("milk".into())).unwrap();
        state
    }

    #[test]
    fn entry_expires_when_time_reaches_its_expiry() {
        let entry = Entry::plain(Version::default(), None, Some(10));
        assert!(!entry.is_expired_at(9));
        assert!(entry.is_expired_at(10));
        assert!(!Entry { expires_ms: None, ..entry }.is_expired_at(u64::MAX));
    }
}
