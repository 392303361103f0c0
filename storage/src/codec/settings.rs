//! Binary encoding of shard settings, used in `Configure` commands and in the shard state.
//!
//! ```text
//!   feature version │ images │ request window │ outcomes per client                                       short
//!   feature version │ images + 128 │ request window │ outcomes per client │ epoch │ flags │ start │ end?  ranged
//! ```
//!
//! With history settings other than the default, 64 is added to images, and their three numbers follow. Bounds
//! add 32 and three more numbers in the same way, and an eviction rule other than 0 adds 16 and its byte. A fence
//! other than 0 adds 8, and comes last.
//!
//! **Invariant.** Each value has exactly one encoding. Settings with the full key range, epoch 1 and no leases must use
//! the short layout, so that existing logs re-encode to the same bytes and the same rolling hash.

use super::{
    Reader, Writer,
    field::{DecodeResult, Field, with},
    flag,
};
use crate::{
    bounds::{BoundSettings, EvictionRule},
    command::{ChangeImages, Settings},
    error::StorageError,
    fence::Fence,
    history::HistorySettings,
    tagged,
};
use kvorum_api::{EvictionPolicy, PlacementRange};

/// Size of the short layout.
const SETTINGS_BYTES: usize = 4 + 1 + 8 + 4;

/// Set in the images byte when epoch, flags and range follow.
const WITH_RANGE: u8 = 0x80;

/// Set in the images byte when the history settings follow.
const WITH_HISTORY: u8 = 0x40;

/// Set in the images byte when the bounds follow.
const WITH_BOUNDS: u8 = 0x20;

/// Set in the images byte when the eviction policy follows.
const WITH_EVICTION: u8 = 0x10;

/// Set in the images byte when the fence comes last.
const WITH_FENCE: u8 = 0x08;

const HAS_LEASES: u8 = 1;
const HAS_END: u8 = 2;

/// Whether the short layout can represent these settings.
fn fits_short_layout(settings: &Settings) -> bool {
    settings.range == PlacementRange::all() && settings.epoch == 1 && !settings.has_leases
}

fn has_history(settings: &Settings) -> bool {
    settings.history != HistorySettings::default()
}

fn has_bounds(settings: &Settings) -> bool {
    BoundSettings::default() != BoundSettings { eviction: EvictionRule::SafeWithImplied, ..settings.bounds }
}

fn has_eviction(settings: &Settings) -> bool {
    settings.bounds.eviction != EvictionRule::SafeWithImplied
}

fn has_fence(settings: &Settings) -> bool {
    settings.fence != Fence::default()
}

with!(EvictionPolicy, |writer, it| writer.u8(it.code()), |reader| {
    let code = reader.u8()?;
    EvictionPolicy::from_code(code).ok_or_else(|| reader.format_error(format!("eviction policy {code}")))
});

tagged!(EvictionRule {
    0 => SafeWithImplied {},
    1 => AllKeysLru {},
    2 => VolatileLru {},
    3 => VolatileTtl {},
    4 => NoEviction {},
    5 => Safe {},
});

/// The encoded size of `settings`.
pub(crate) fn settings_bytes(settings: &Settings) -> usize {
    let optional = 3 * 8 * (usize::from(has_history(settings)) + usize::from(has_bounds(settings)))
        + usize::from(has_eviction(settings))
        + 8 * usize::from(has_fence(settings));
    if fits_short_layout(settings) {
        return SETTINGS_BYTES + optional;
    }
    let end = settings.range.end.as_ref().map_or(0, |end| 4 + end.len());
    SETTINGS_BYTES + 8 + 1 + 4 + settings.range.start.len() + end + optional
}

pub(crate) fn put_settings(writer: &mut Writer, settings: &Settings) {
    let with_range = flag(WITH_RANGE, !fits_short_layout(settings));
    let optional = flag(WITH_HISTORY, has_history(settings))
        | flag(WITH_BOUNDS, has_bounds(settings))
        | flag(WITH_EVICTION, has_eviction(settings))
        | flag(WITH_FENCE, has_fence(settings));
    writer.u32(settings.feature_version);
    writer.u8(settings.images as u8 | with_range | optional);
    writer.u64(settings.request_window_ms);
    writer.u32(settings.request_outcomes_max);
    if with_range != 0 {
        writer.u64(settings.epoch);
        writer.u8(flag(HAS_LEASES, settings.has_leases) | flag(HAS_END, settings.range.end.is_some()));
        writer.bytes(&settings.range.start);
        if let Some(end) = &settings.range.end {
            writer.bytes(end);
        }
    }
    if has_history(settings) {
        settings.history.put(writer);
    }
    if has_bounds(settings) {
        settings.bounds.put(writer);
    }
    if has_eviction(settings) {
        settings.bounds.eviction.put(writer);
    }
    if has_fence(settings) {
        settings.fence.put(writer);
    }
}

/// The reverse of [`put_settings`]. An unknown feature version decodes successfully; `apply` refuses it with a specific
/// error.
pub(crate) fn settings(reader: &mut Reader) -> Result<Settings, StorageError> {
    let behaviour = reader.u32()?;
    let number = reader.u8()?;
    let images = match number & !(WITH_RANGE | WITH_HISTORY | WITH_BOUNDS | WITH_EVICTION | WITH_FENCE) {
        1 => ChangeImages::Keys,
        2 => ChangeImages::New,
        3 => ChangeImages::NewAndOld,
        _ => return Err(reader.format_error(format!("images {number}"))),
    };
    let mut settings = Settings {
        feature_version: behaviour,
        images,
        request_window_ms: reader.u64()?,
        request_outcomes_max: reader.u32()?,
        range: PlacementRange::all(),
        epoch: 1,
        has_leases: false,
        history: HistorySettings::default(),
        bounds: BoundSettings::default(),
        fence: Fence::default(),
    };
    if number & WITH_RANGE != 0 {
        settings.epoch = reader.u64()?;
        let flags = reader.flags(HAS_LEASES | HAS_END)?;
        settings.has_leases = flags & HAS_LEASES != 0;
        settings.range.start = reader.bytes()?;
        settings.range.end = if flags & HAS_END != 0 { Some(reader.bytes()?) } else { None };
        if fits_short_layout(&settings) {
            return Err(reader.format_error("the ranged layout for settings that fit the short one"));
        }
    }
    if number & WITH_HISTORY != 0 {
        settings.history = HistorySettings::get(reader)?;
        if !has_history(&settings) {
            return Err(reader.format_error("the default history settings"));
        }
    }
    if number & WITH_BOUNDS != 0 {
        settings.bounds = BoundSettings::get(reader)?;
        if !has_bounds(&settings) {
            return Err(reader.format_error("the default bounds"));
        }
    }
    if number & WITH_EVICTION != 0 {
        settings.bounds.eviction = EvictionRule::get(reader)?;
        if !has_eviction(&settings) {
            return Err(reader.format_error("the default eviction policy"));
        }
    }
    if number & WITH_FENCE != 0 {
        settings.fence = Fence::get(reader)?;
        if !has_fence(&settings) {
            return Err(reader.format_error("the default fence"));
        }
    }
    Ok(settings)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::golden::golden;
    use bytes::Bytes;
    use proptest::prelude::*;

    /// Settings of both layouts.
    pub(crate) fn any_settings() -> impl Strategy<Value = Settings> {
        let images = prop_oneof![Just(ChangeImages::Keys), Just(ChangeImages::New), Just(ChangeImages::NewAndOld)];
        let key = || proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        let ends = (prop_oneof![Just(Bytes::new()), key()], proptest::option::of(key()));
        let range = ends.prop_map(|(start, end)| PlacementRange { start, end });
        let placement =
            (prop_oneof![Just(PlacementRange::all()), range], prop_oneof![Just(1), any::<u64>()], any::<bool>());
        let number = || prop_oneof![Just(0), any::<u64>()];
        let history = (number(), number(), number()).prop_map(|(keep_ms, bytes_max, changed_ms)| HistorySettings {
            keep_ms,
            bytes_max,
            changed_ms,
        });
        let policy = proptest::sample::select(EvictionRule::ALL);
        let bounds =
            (number(), number(), number(), policy).prop_map(|(bytes_max, default_ttl_ms, changed_ms, eviction)| {
                BoundSettings { bytes_max, default_ttl_ms, changed_ms, eviction }
            });
        (any::<u32>(), images, any::<u64>(), any::<u32>(), placement, history, bounds, number()).prop_map(
            |(
                behaviour,
                images,
                request_window_ms,
                request_outcomes_max,
                (range, epoch, has_leases),
                history,
                bounds,
                fence,
            )| {
                Settings {
                    feature_version: behaviour,
                    images,
                    request_window_ms,
                    request_outcomes_max,
                    range,
                    epoch,
                    has_leases,
                    history,
                    bounds,
                    fence: Fence(fence),
                }
            },
        )
    }

    fn record(settings: &Settings) -> Bytes {
        let mut writer = Writer::new(1, settings_bytes(settings));
        put_settings(&mut writer, settings);
        writer.finish()
    }

    fn read(bytes: &[u8]) -> Result<Settings, StorageError> {
        let mut reader = Reader::open("settings", Bytes::copy_from_slice(bytes), 1)?;
        let read = settings(&mut reader)?;
        reader.end()?;
        Ok(read)
    }

    proptest! {
        #[test]
        fn settings_round_trip_and_have_the_predicted_size(settings in any_settings()) {
            let bytes = record(&settings);
            prop_assert_eq!(bytes.len(), 1 + settings_bytes(&settings));
            prop_assert_eq!(read(&bytes).unwrap(), settings);
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        bolero::check!().with_iterations(2_000).with_max_len(60).for_each(|input: &[u8]| {
            // Most random inputs fail in the first two fields, so also try them after a valid prefix.
            let images = input.first().copied().unwrap_or_default()
                & (WITH_RANGE | WITH_HISTORY | WITH_BOUNDS | WITH_EVICTION | WITH_FENCE)
                | 2;
            for bytes in [input, &[&[1, 0, 0, 0, 1, images], input].concat()] {
                if let Ok(settings) = read(bytes) {
                    assert_eq!(record(&settings), bytes);
                }
            }
        });
    }

    #[test]
    fn short_layout_golden_bytes() {
        let range = PlacementRange::all();
        let epoch = 1;
        let images = ChangeImages::New;
        let request_window_ms = 13;
        let request_outcomes_max = 14;
        let short = Settings {
            feature_version: 1,
            images,
            request_window_ms,
            request_outcomes_max,
            range,
            epoch,
            has_leases: false,
            history: HistorySettings::default(),
            bounds: BoundSettings::default(),
            fence: Fence::default(),
        };
        let fixture: &[u8] = &[1, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 13, 0, 0, 0, 14];
        assert_eq!(record(&short), fixture);
        assert_eq!(read(fixture).unwrap(), short);
    }

    #[test]
    fn ranged_layout_golden_bytes() {
        let settings = |start: &'static str, end: Option<&'static str>, epoch| {
            let range = PlacementRange { start: start.into(), end: end.map(Bytes::from) };
            let images = ChangeImages::NewAndOld;
            let request_window_ms = 2;
            let request_outcomes_max = 3;
            Settings {
                feature_version: 1,
                images,
                request_window_ms,
                request_outcomes_max,
                range,
                epoch,
                has_leases: true,
                history: HistorySettings::default(),
                bounds: BoundSettings::default(),
                fence: Fence::default(),
            }
        };
        #[rustfmt::skip]
        let fixtures: [(Settings, &[u8]); 2] = [
            (settings("b", Some("d"), 9), &[
                1,  0, 0, 0, 1,  131,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 3,
                0, 0, 0, 0, 0, 0, 0, 9,  3,  0, 0, 0, 1, b'b',  0, 0, 0, 1, b'd',
            ]),
            (settings("", None, 1), &[
                1,  0, 0, 0, 1,  131,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 3,
                0, 0, 0, 0, 0, 0, 0, 1,  1,  0, 0, 0, 0,
            ]),
        ];
        for (settings, fixture) in fixtures {
            assert_eq!(record(&settings), fixture);
            assert_eq!(read(fixture).unwrap(), settings);
        }
    }

    #[test]
    fn history_golden_bytes() {
        let history = HistorySettings { keep_ms: 7, bytes_max: 8, changed_ms: 9 };
        let short = Settings { history, ..crate::cp_shard::suite::settings() };
        let ranged = Settings { feature_version: 5, epoch: 2, ..short.clone() };
        let fixtures = [
            (Settings { feature_version: 5, ..short }, "1 u32:5 67 u64:600000 u32:64 u64:7 u64:8 u64:9"),
            (ranged, "1 u32:5 195 u64:600000 u32:64 u64:2 0 u32:0 u64:7 u64:8 u64:9"),
        ];
        for (settings, words) in fixtures {
            assert_eq!(record(&settings), golden(words));
            assert_eq!(read(&golden(words)).unwrap(), settings);
        }
        assert!(read(&golden("1 u32:5 67 u64:600000 u32:64 u64:0 u64:0 u64:0")).is_err());
    }

    #[test]
    fn bounds_golden_bytes() {
        let history = HistorySettings { keep_ms: 7, bytes_max: 8, changed_ms: 9 };
        let bounds = BoundSettings { bytes_max: 1, default_ttl_ms: 2, changed_ms: 3, ..Default::default() };
        let settings = Settings { feature_version: 5, history, bounds, ..crate::cp_shard::suite::settings() };
        let bytes = golden("1 u32:5 99 u64:600000 u32:64 u64:7 u64:8 u64:9 u64:1 u64:2 u64:3");
        assert_eq!(record(&settings), bytes);
        assert_eq!(read(&bytes).unwrap(), settings);
    }

    #[test]
    fn eviction_policy_golden_bytes() {
        for (code, name) in (1..).zip(["allkeys-lru", "volatile-lru", "volatile-ttl", "noeviction", "safe"]) {
            let eviction = EvictionRule::of(name.parse().unwrap(), 7);
            let bounds = BoundSettings { bytes_max: 1, default_ttl_ms: 2, changed_ms: 3, eviction };
            let settings = Settings { feature_version: 6, bounds, ..crate::cp_shard::suite::settings() };
            let bytes = golden(&format!("1 u32:6 51 u64:600000 u32:64 u64:1 u64:2 u64:3 {code}"));
            assert_eq!(record(&settings), bytes);
            assert_eq!(read(&bytes).unwrap(), settings);
        }
    }

    #[test]
    fn fence_golden_bytes() {
        let settings = Settings { feature_version: 6, fence: Fence(9), ..crate::cp_shard::suite::settings() };
        let bytes = golden("1 u32:6 11 u64:600000 u32:64 u64:9");
        assert_eq!(record(&settings), bytes);
        assert_eq!(read(&bytes).unwrap(), settings);
        assert!(read(&golden("1 u32:6 11 u64:600000 u32:64 u64:0")).is_err());
    }

    #[test]
    fn non_canonical_ranged_layout_is_rejected() {
        #[rustfmt::skip]
        let bytes: &[u8] = &[
            1,  0, 0, 0, 1,  129,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 1,  0,  0, 0, 0, 0,
        ];
        assert!(read(bytes).is_err());
    }
}
