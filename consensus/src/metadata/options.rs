//! Keyspace options: the AP changelog, the columnar mirror, the row cache, backups, history, indexes, the bound, the
//! layout, the write order, zones and conversions.

use super::{
    BoundOptions, ClusterMap, ConvertState, DropState, KeyspaceRow, KeyspaceSpec, LayoutOptions, LayoutSpec,
    ZoneOptions, codec::Meta, plan::keyspace_spec::invalid,
};
use kvorum_api::{
    AdminError, Conditions, Feature, MergeRule, Mode, RedisNumbers, RowCachePolicy, ShardId, WriteOrder,
    keyspace_options::OPTIONS,
    limits::SCHEMA_BYTES_MAX,
    limits::{HISTORY_BYTES_MIN, HISTORY_KEEP_DAYS_MAX},
    snapshot::HISTORY_BYTES_DEFAULT,
};
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
        flag,
    },
    history::HistorySettings,
    index::IndexSpec,
    record,
};
use std::collections::BTreeMap;

const DAY_MS: u64 = 86_400_000;

const HAS_CHANGELOG: u8 = 1;
const IS_COLUMNAR: u8 = 2;
/// Only in a request, which has no use for [`IS_COLUMNAR`].
const HAS_REDIS_DB: u8 = 2;
const IS_RESTORING: u8 = 4;
const HAS_BACKUP: u8 = 8;
const HAS_LAYOUT: u8 = 16;
/// In a row, which has no use for [`HAS_LAYOUT`], and in a request's second byte of flags.
const IS_RELAXED: u8 = 16;
const CLOCK_ORDER: u8 = 32;
/// Only in a request: it is the default of a row.
const QUORUM_ORDER: u8 = 64;
/// In a request, both orders together say that a second byte of flags follows. That has the order and the conditions.
const HAS_MORE_FLAGS: u8 = CLOCK_ORDER | QUORUM_ORDER;
const HAS_ZONES: u8 = 128;
/// Only in a row, which has no use for [`HAS_ZONES`].
const IS_BACKUP_CONTINUOUS: u8 = 128;

/// The options of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// Whether the replicas of an AP keyspace keep a changelog. CP replicas always do.
    pub ap_changelog: bool,
    /// Whether each replica keeps a columnar mirror.
    pub columnar: bool,
    /// The columns that queries and the mirror see, with their types; empty = inferred.
    pub schema: String,
    /// How the row cache treats the keyspace.
    pub row_cache: RowCachePolicy,
    /// What orders the writes of an AP keyspace that merges by `lww`.
    pub write_order: WriteOrder,
    /// Whether Redis's conditions are taken while it is AP. `Relaxed` needs feature version 7.
    pub conditions: Conditions,
    /// Whether a restore or a conversion is filling the keyspace, under a temporary name.
    pub is_restoring: bool,
    /// The time of its last good backup, in Unix milliseconds; 0 = none.
    pub backup_ms: u64,
    /// Whether that backup is continuous, so that its time must keep up with the clock. Needs feature version 7.
    pub is_backup_continuous: bool,
    /// It is encoded apart from the other options.
    pub drop: DropState,
    /// As `drop`.
    pub history: HistoryOptions,
    /// In order of creation. Encoded as `drop` is.
    pub indexes: Vec<IndexSpec>,
    /// As `drop`.
    pub bound: BoundOptions,
    /// Each shard's part of the bound in bytes; empty = equal parts. Encoded as `drop` is.
    pub bound_shares: BTreeMap<ShardId, u64>,
    /// As `bound_shares`, for the history limit.
    pub history_shares: BTreeMap<ShardId, u64>,
    /// As `drop`.
    pub layout: LayoutOptions,
    /// Encoded as `drop` is.
    pub convert: ConvertState,
    /// As `convert`.
    pub zones: ZoneOptions,
    /// Whether it has one replica only because the cluster was too small for the default, to which the balancer will
    /// raise it. Needs feature version 7, and is encoded as the row's format.
    pub has_default_replicas: bool,
}

/// How much of its past a CP keyspace keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryOptions {
    /// 0 = only what open snapshots need.
    pub keep_ms: u64,
    /// For one copy of all its shards; 0 = the default.
    pub bytes_max: u64,
    /// When it was set, in Unix milliseconds. It only grows, so that a shard can tell a leader's outdated map.
    pub changed_ms: u64,
}

record!(HistoryOptions { keep_ms, bytes_max, changed_ms });

impl HistoryOptions {
    /// `bytes_max` with the default applied.
    #[must_use]
    pub fn bytes_limit(&self) -> u64 {
        if self.bytes_max == 0 { HISTORY_BYTES_DEFAULT } else { self.bytes_max }
    }

    /// Whether the shards share a limit. Otherwise they record only for snapshots, each up to its own default.
    pub(crate) fn has_shared_limit(&self) -> bool {
        self.keep_ms > 0 || self.bytes_max > 0
    }

    /// The limit that the shards share; 0 = none.
    pub(super) fn shared_bytes(&self) -> u64 {
        if self.has_shared_limit() { self.bytes_limit() } else { 0 }
    }

    /// One shard's settings. A keyspace that was never configured leaves them as before version 5.
    pub(super) fn shard_settings(&self, share: u64) -> HistorySettings {
        HistorySettings { keep_ms: self.keep_ms, bytes_max: share, changed_ms: self.changed_ms }
    }
}

/// Checks history settings for a keyspace of that mode.
///
/// # Errors
/// The mode is AP, or a value is out of range.
pub fn check_history(mode: Mode, history: HistoryOptions) -> Result<(), AdminError> {
    if mode == Mode::Ap {
        return Err(invalid("history", "an AP keyspace keeps none: history needs a keyspace with --mode cp"));
    }
    if history.keep_ms > HISTORY_KEEP_DAYS_MAX * DAY_MS {
        let problem = format!("the limit is {HISTORY_KEEP_DAYS_MAX} days: keep older data in backups");
        return Err(invalid("history", problem));
    }
    if (1..HISTORY_BYTES_MIN).contains(&history.bytes_max) {
        let problem = format!("{} bytes is too little: give at least 4KiB, or 0 for the default", history.bytes_max);
        return Err(invalid("history_bytes_max", problem));
    }
    Ok(())
}

/// Checks that a keyspace of that mode can have indexes.
///
/// # Errors
/// The mode is AP.
pub fn check_indexable(mode: Mode) -> Result<(), AdminError> {
    if mode == Mode::Ap {
        return Err(invalid("index", "an AP keyspace cannot have one: indexes need a keyspace with --mode cp"));
    }
    Ok(())
}

/// Requested changes to [`KeyspaceOptions`]; `None` keeps the current value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OptionsSpec {
    /// Drops the changelog of an AP keyspace. Naming change images switches it on.
    pub drop_changelog: bool,
    /// See [`KeyspaceOptions::columnar`].
    pub columnar: Option<bool>,
    /// See [`KeyspaceOptions::schema`].
    pub schema: Option<String>,
    /// See [`KeyspaceOptions::row_cache`].
    pub row_cache: Option<RowCachePolicy>,
    /// See [`KeyspaceOptions::write_order`].
    pub write_order: Option<WriteOrder>,
    /// See [`KeyspaceOptions::conditions`]. Needs feature version 7.
    pub conditions: Option<Conditions>,
    /// Sets [`KeyspaceOptions::is_restoring`].
    pub is_restoring: bool,
    /// See [`KeyspaceOptions::layout`].
    pub layout: LayoutSpec,
    /// See [`ZoneOptions::replicas`]. In any order.
    pub zone_replicas: Option<Vec<(String, u32)>>,
    /// See [`ZoneOptions::reads_locally`]. A new read level without it switches it off.
    pub reads_locally: Option<bool>,
    /// See [`ZoneOptions::is_resident`].
    pub is_resident: Option<bool>,
    /// See [`ClusterMap::redis_numbers`]. Needs feature version 7.
    pub redis_db: Option<RedisNumbers>,
}

impl OptionsSpec {
    /// Takes the options of a request. `read_only` has a command of its own, and `zone_replicas` and `default_replicas`
    /// belong to the count of replicas, so the caller handles those three.
    pub fn set_named(&mut self, named: kvorum_api::KeyspaceOptions) {
        self.columnar = named.columnar;
        self.row_cache = named.row_cache;
        self.write_order = named.write_order;
        self.conditions = named.conditions;
        self.schema = named.schema;
        self.redis_db = named.redis_db;
    }

    /// The reverse of [`OptionsSpec::set_named`].
    #[must_use]
    pub fn named(&self) -> kvorum_api::KeyspaceOptions {
        let mut named = kvorum_api::KeyspaceOptions::default();
        named.columnar = self.columnar;
        named.row_cache = self.row_cache;
        named.write_order = self.write_order;
        named.conditions = self.conditions;
        named.schema.clone_from(&self.schema);
        named.redis_db.clone_from(&self.redis_db);
        named
    }

    fn has_zones(&self) -> bool {
        self.zone_replicas.is_some() || self.reads_locally.is_some() || self.is_resident.is_some()
    }
}

impl ClusterMap {
    /// A keyspace's value of each row of [`OPTIONS`] that the cluster's feature version has.
    #[must_use]
    pub fn named_options(&self, row: &KeyspaceRow) -> kvorum_api::KeyspaceOptions {
        let named = row.options.named();
        if self.has(Feature::RedisDatabases) { named.redis_db(self.redis_numbers(&row.name)) } else { named }
    }
}

impl KeyspaceOptions {
    /// The value of each row of [`OPTIONS`] that a keyspace's row holds.
    fn named(&self) -> kvorum_api::KeyspaceOptions {
        kvorum_api::KeyspaceOptions::default()
            .columnar(self.columnar)
            .schema(self.schema.as_str())
            .row_cache(self.row_cache)
            .write_order(self.write_order)
            .conditions(self.conditions)
            .read_only(self.convert.is_read_only)
    }

    /// The rows of [`OPTIONS`] that a conversion to `mode` keeps during the copy. All else has its default.
    pub(super) fn inherited(&self, mode: Mode) -> Self {
        KeyspaceOptions {
            columnar: self.columnar,
            schema: self.schema.clone(),
            row_cache: self.row_cache,
            write_order: if mode == Mode::Ap { self.write_order } else { WriteOrder::default() },
            conditions: self.conditions,
            zones: ZoneOptions { is_resident: self.zones.is_resident, ..ZoneOptions::default() },
            ..KeyspaceOptions::default()
        }
    }

    /// Whether the shares fit in the bound. They do not for a moment after a split, or a new or lower bound.
    #[must_use]
    pub fn is_bound_divided(&self) -> bool {
        super::shares::total(&self.bound_shares) <= u128::from(self.bound.bytes_max)
    }

    /// These options after `spec` is applied to a keyspace of that mode. The planner applies layout and zones.
    pub(super) fn with(
        &self,
        spec: &KeyspaceSpec,
        mode: Mode,
        merge: MergeRule,
        feature_version: u32,
    ) -> Result<Self, AdminError> {
        let options = &spec.options;
        let named = options.named();
        for option in OPTIONS.iter().filter(|option| option.get(&named).is_some()) {
            if let Some(problem) = option.mode_problem(mode, merge) {
                return Err(invalid(option.name, problem));
            }
        }
        if options.drop_changelog && mode == Mode::Cp {
            return Err(invalid("changes", "a cp keyspace always keeps a changelog: use keys for the smallest one"));
        }
        let columnar = options.columnar.unwrap_or(self.columnar);
        let schema = match &options.schema {
            Some(schema) if schema.len() > SCHEMA_BYTES_MAX => {
                let problem = format!("{} bytes, the limit is {SCHEMA_BYTES_MAX}: declare fewer columns", schema.len());
                return Err(invalid("schema", problem));
            }
            Some(schema) => schema.clone(),
            None => self.schema.clone(),
        };
        // A leader of the last release would drop such a schema with the next change.
        if !columnar && !schema.is_empty() {
            Feature::SchemaWithoutMirror.require(feature_version).map_err(|refusal| refusal.invalid("schema"))?;
        }
        let ap_changelog = mode == Mode::Ap && !options.drop_changelog && (self.ap_changelog || spec.images.is_some());
        let row_cache = options.row_cache.unwrap_or(self.row_cache);
        let is_restoring = self.is_restoring || options.is_restoring;
        let write_order = options.write_order.unwrap_or(self.write_order);
        if options.conditions.is_some() {
            Feature::RelaxedConditions.require(feature_version).map_err(|refusal| refusal.invalid("conditions"))?;
        }
        let conditions = options.conditions.unwrap_or(self.conditions);
        Ok(KeyspaceOptions {
            ap_changelog,
            columnar,
            schema,
            row_cache,
            write_order,
            conditions,
            is_restoring,
            ..self.clone()
        })
    }
}

impl Field for KeyspaceOptions {
    fn put(&self, writer: &mut Writer) {
        let backup = flag(IS_RESTORING, self.is_restoring)
            | flag(HAS_BACKUP, self.backup_ms > 0)
            | flag(IS_BACKUP_CONTINUOUS, self.is_backup_continuous);
        let order = flag(CLOCK_ORDER, self.write_order == WriteOrder::Clock);
        let writes = order | flag(IS_RELAXED, self.conditions == Conditions::Relaxed);
        writer.u8(flag(HAS_CHANGELOG, self.ap_changelog) | flag(IS_COLUMNAR, self.columnar) | backup | writes);
        self.row_cache.put(writer);
        self.schema.put(writer);
        if self.backup_ms > 0 {
            writer.u64(self.backup_ms);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let backup = IS_RESTORING | HAS_BACKUP | IS_BACKUP_CONTINUOUS;
        let flags = reader.flags(HAS_CHANGELOG | IS_COLUMNAR | backup | CLOCK_ORDER | IS_RELAXED)?;
        let options = KeyspaceOptions {
            ap_changelog: flags & HAS_CHANGELOG != 0,
            columnar: flags & IS_COLUMNAR != 0,
            row_cache: Field::get(reader)?,
            schema: Field::get(reader)?,
            is_restoring: flags & IS_RESTORING != 0,
            write_order: if flags & CLOCK_ORDER != 0 { WriteOrder::Clock } else { WriteOrder::Quorum },
            conditions: if flags & IS_RELAXED != 0 { Conditions::Relaxed } else { Conditions::Exact },
            backup_ms: if flags & HAS_BACKUP != 0 { reader.u64()? } else { 0 },
            is_backup_continuous: flags & IS_BACKUP_CONTINUOUS != 0,
            ..KeyspaceOptions::default()
        };
        if flags & HAS_BACKUP != 0 && options.backup_ms == 0 {
            return Err(reader.format_error("a backup at time 0"));
        }
        Ok(options)
    }
}

impl Field for OptionsSpec {
    fn put(&self, writer: &mut Writer) {
        let has_layout = self.layout != LayoutSpec::default();
        let flags = flag(HAS_CHANGELOG, self.drop_changelog) | flag(IS_RESTORING, self.is_restoring);
        let order = flag(CLOCK_ORDER, self.write_order == Some(WriteOrder::Clock))
            | flag(QUORUM_ORDER, self.write_order == Some(WriteOrder::Quorum));
        let flags = flags | flag(HAS_REDIS_DB, self.redis_db.is_some());
        let flags = flags | flag(HAS_LAYOUT, has_layout) | flag(HAS_ZONES, self.has_zones());
        match self.conditions {
            None => writer.u8(flags | order),
            Some(conditions) => {
                writer.u8(flags | HAS_MORE_FLAGS);
                writer.u8(order | flag(IS_RELAXED, conditions == Conditions::Relaxed));
            }
        }
        self.columnar.put(writer);
        self.row_cache.put(writer);
        self.schema.put(writer);
        if has_layout {
            self.layout.put(writer);
        }
        if self.has_zones() {
            self.zone_replicas.put(writer);
            self.reads_locally.put(writer);
            self.is_resident.put(writer);
        }
        if let Some(numbers) = &self.redis_db {
            numbers.0.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let orders = CLOCK_ORDER | QUORUM_ORDER;
        let flags = reader.flags(HAS_CHANGELOG | HAS_REDIS_DB | IS_RESTORING | HAS_LAYOUT | orders | HAS_ZONES)?;
        let mut order = flags & orders;
        let mut conditions = None;
        if order == HAS_MORE_FLAGS {
            let more = reader.flags(orders | IS_RELAXED)?;
            order = more & orders;
            conditions = Some(if more & IS_RELAXED != 0 { Conditions::Relaxed } else { Conditions::Exact });
        }
        let write_order = match order {
            0 => None,
            CLOCK_ORDER => Some(WriteOrder::Clock),
            QUORUM_ORDER => Some(WriteOrder::Quorum),
            _ => return Err(reader.format_error("two write orders")),
        };
        let spec = OptionsSpec {
            write_order,
            conditions,
            drop_changelog: flags & HAS_CHANGELOG != 0,
            is_restoring: flags & IS_RESTORING != 0,
            columnar: Field::get(reader)?,
            row_cache: Field::get(reader)?,
            schema: Field::get(reader)?,
            layout: if flags & HAS_LAYOUT != 0 { Field::get(reader)? } else { LayoutSpec::default() },
            zone_replicas: if flags & HAS_ZONES != 0 { Field::get(reader)? } else { None },
            reads_locally: if flags & HAS_ZONES != 0 { Field::get(reader)? } else { None },
            is_resident: if flags & HAS_ZONES != 0 { Field::get(reader)? } else { None },
            redis_db: if flags & HAS_REDIS_DB != 0 { Some(RedisNumbers(Field::get(reader)?)) } else { None },
        };
        if flags & HAS_ZONES != 0 && !spec.has_zones() {
            return Err(reader.format_error("empty zone options"));
        }
        if flags & HAS_LAYOUT != 0 && spec.layout == LayoutSpec::default() {
            return Err(reader.format_error("empty layout options"));
        }
        if spec == OptionsSpec::default() { Err(reader.format_error("empty keyspace options")) } else { Ok(spec) }
    }
}

impl Field<Meta> for RowCachePolicy {
    fn put(&self, writer: &mut Writer) {
        writer.u8(*self as u8);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let number = reader.u8()?;
        RowCachePolicy::from_number(number).ok_or_else(|| reader.format_error(format!("row cache policy {number}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{
        codec::field::{decode, encode},
        golden::golden,
    };

    #[test]
    fn every_named_option_reaches_a_request_and_is_read_from_a_row() {
        for option in OPTIONS {
            let of_row = option.get(&KeyspaceOptions::default().named());
            assert_eq!(of_row.as_deref(), (option.name != "redis_db").then_some(option.default));
            let mut named = kvorum_api::KeyspaceOptions::default();
            option.set(&mut named, option.default).unwrap();
            let mut spec = OptionsSpec::default();
            spec.set_named(named.clone());
            assert_eq!(spec.named() == named, option.name != "read_only", "{}", option.name);
        }
    }

    #[test]
    fn write_order_golden_bytes() {
        let options = KeyspaceOptions { write_order: WriteOrder::Clock, ..KeyspaceOptions::default() };
        assert_eq!(encode(1, &options), golden("1 32 1 u32:0"));
        assert_eq!(decode("options", encode(1, &options), 1), Ok(options));
        for (order, words) in [(WriteOrder::Clock, "1 32 0 0 0"), (WriteOrder::Quorum, "1 64 0 0 0")] {
            let spec = OptionsSpec { write_order: Some(order), ..OptionsSpec::default() };
            assert_eq!(encode(1, &spec), golden(words));
            assert_eq!(decode("spec", encode(1, &spec), 1), Ok(spec));
        }
    }
}
