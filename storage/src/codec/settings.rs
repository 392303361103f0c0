//! Binary encoding of shard settings, used in `Configure` commands and in the shard state.
//!
//! ```text
//!   feature version │ images │ request window │ outcomes per client                                       short
//!   feature version │ images + 128 │ request window │ outcomes per client │ epoch │ flags │ start │ end?  ranged
//! ```
//!
//! **Invariant.** Each value has exactly one encoding. Settings with the full key range, epoch 1 and no leases must use
//! the short layout, so that existing logs re-encode to the same bytes and the same rolling hash.

use super::{Reader, Writer, flag};
use crate::{
    command::{ChangeImages, Settings},
    error::StorageError,
};
use kvorum_api::PlacementRange;

/// Size of the short layout.
const SETTINGS_BYTES: usize = 4 + 1 + 8 + 4;

/// Set in the images byte when epoch, flags and range follow.
const WITH_RANGE: u8 = 0x80;

const HAS_LEASES: u8 = 1;
const HAS_END: u8 = 2;

/// Whether the short layout can represent these settings.
fn fits_short_layout(settings: &Settings) -> bool {
    settings.range == PlacementRange::all() && settings.epoch == 1 && !settings.has_leases
}

/// The encoded size of `settings`.
pub(super) fn settings_bytes(settings: &Settings) -> usize {
    if fits_short_layout(settings) {
        return SETTINGS_BYTES;
    }
    let end = settings.range.end.as_ref().map_or(0, |end| 4 + end.len());
    SETTINGS_BYTES + 8 + 1 + 4 + settings.range.start.len() + end
}

pub(crate) fn put_settings(writer: &mut Writer, settings: &Settings) {
    let with_range = flag(WITH_RANGE, !fits_short_layout(settings));
    writer.u32(settings.feature_version);
    writer.u8(settings.images as u8 | with_range);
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
}

/// The reverse of [`put_settings`]. An unknown feature version decodes successfully; `apply` refuses it with a specific
/// error.
pub(crate) fn settings(reader: &mut Reader) -> Result<Settings, StorageError> {
    let behaviour = reader.u32()?;
    let number = reader.u8()?;
    let images = match number & !WITH_RANGE {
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
    Ok(settings)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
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
        (any::<u32>(), images, any::<u64>(), any::<u32>(), placement).prop_map(
            |(behaviour, images, request_window_ms, request_outcomes_max, (range, epoch, has_leases))| Settings {
                feature_version: behaviour,
                images,
                request_window_ms,
                request_outcomes_max,
                range,
                epoch,
                has_leases,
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
            let images = input.first().copied().unwrap_or_default() & WITH_RANGE | 2;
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
    fn non_canonical_ranged_layout_is_rejected() {
        #[rustfmt::skip]
        let bytes: &[u8] = &[
            1,  0, 0, 0, 1,  129,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 1,  0,  0, 0, 0, 0,
        ];
        assert!(read(bytes).is_err());
    }
}
