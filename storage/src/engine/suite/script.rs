//! Model-based engine test: decodes bytes into operations, applies them to the engine and to ordered maps, and compares
//! after each.
//!
//! Every byte string is a valid script, so a property test can shrink it freely.

use super::Fixture;
use crate::engine::{Batch, CachedRead, ColumnFamily, Direction, Engine, KeyRange, View};
use bytes::Bytes;
use std::{collections::BTreeMap, ops::Bound, sync::Arc};

/// Columns the scripts use: enough to see a flush that is not atomic.
const COLUMNS: [ColumnFamily; 3] = [ColumnFamily::Data, ColumnFamily::Changes, ColumnFamily::Meta];

type Rows = BTreeMap<(ColumnFamily, Vec<u8>), Vec<u8>>;

/// What the engine should hold.
#[derive(Default)]
struct Model {
    live: Rows,
    flushed: Rows,
}

/// Reads a script, one byte at a time; zeroes after its end.
struct Script<'a> {
    rest: &'a [u8],
    written: u32,
}

impl Script<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.rest.split_first() else { return 0 };
        self.rest = rest;
        *first
    }

    fn column(&mut self) -> ColumnFamily {
        COLUMNS[usize::from(self.byte()) % COLUMNS.len()]
    }

    /// One of few keys, some of them prefixes of others.
    fn key(&mut self) -> Vec<u8> {
        let byte = self.byte();
        let letter = b'a' + byte % 8;
        if byte & 0x40 == 0 { vec![letter] } else { vec![letter, b'a' + (byte >> 3) % 4] }
    }

    /// A value that was never written before.
    fn value(&mut self) -> Vec<u8> {
        self.written += 1;
        self.written.to_be_bytes().to_vec()
    }
}

/// Runs a script on a fresh fixture.
///
/// # Panics
/// At the first result that differs from the model's.
pub fn run_script(bytes: &[u8], fixture: &mut dyn Fixture) {
    let mut script = Script { rest: bytes, written: 0 };
    let mut model = Model::default();
    let mut view: Option<(Arc<dyn View>, Rows)> = None;
    while !script.rest.is_empty() {
        match script.byte() % 16 {
            0..=8 => write(&mut script, fixture.engine(), &mut model.live),
            9 | 10 => {
                fixture.engine().flush().unwrap();
                model.flushed = model.live.clone();
            }
            11 => {
                view = None;
                fixture.lose_power();
                model.live = model.flushed.clone();
            }
            12 => {
                view = None;
                fixture.reopen();
                model.live = model.flushed.clone();
            }
            13 => view = Some((fixture.engine().view(), model.live.clone())),
            14 => {
                ingest(&mut script, fixture.engine(), &mut model.live);
                model.flushed = model.live.clone();
            }
            _ => look_up(&mut script, fixture.engine(), &model),
        }
        compare_view(&fixture.engine().view(), &model.live, &mut script);
        if let Some((view, rows)) = &view {
            compare_view(view, rows, &mut script);
        }
    }
}

fn write(script: &mut Script<'_>, engine: &dyn Engine, live: &mut Rows) {
    let mut batch = Batch::new();
    for _ in 0..=script.byte() % 4 {
        let column = script.column();
        let key = script.key();
        match script.byte() % 4 {
            0 | 1 => {
                let value = script.value();
                batch.put(column, key.clone(), value.clone());
                live.insert((column, key), value);
            }
            2 => {
                batch.delete(column, key.clone());
                live.remove(&(column, key));
            }
            _ => {
                let end = script.key();
                batch.delete_range(column, key.clone(), end.clone());
                live.retain(|(of, row_key), _| *of != column || !(key <= *row_key && *row_key < end));
            }
        }
        for (column, key) in live.keys().take(4) {
            let expected = live[&(*column, key.clone())].as_slice();
            let read_through = batch.get(*column, key).map(|edit| edit.cloned());
            let seen = read_through.unwrap_or_else(|| engine.get(*column, key).unwrap());
            assert_eq!(seen.as_deref(), Some(expected), "read through the batch");
        }
    }
    engine.write(&batch).unwrap();
}

fn ingest(script: &mut Script<'_>, engine: &dyn Engine, live: &mut Rows) {
    let mut rows = Rows::new();
    for _ in 0..script.byte() % 6 {
        let column = script.column();
        let key = script.key();
        rows.insert((column, key), script.value());
    }
    let mut stage = engine.stage(1).unwrap();
    for ((column, key), value) in &rows {
        stage.put(*column, key, value).unwrap();
    }
    let manifest = stage.finish().unwrap();
    engine.verify_stage(&manifest).unwrap();
    engine.ingest(&manifest).unwrap();
    live.extend(rows);
}

fn look_up(script: &mut Script<'_>, engine: &dyn Engine, model: &Model) {
    for _ in 0..4 {
        let row_key = (script.column(), script.key());
        let live = model.live.get(&row_key);
        let flushed = model.flushed.get(&row_key);
        let column = row_key.0;
        let key = row_key.1.as_slice();
        let several = [key, &key[..key.len().div_ceil(2)], key];
        let found = engine.read_rows_cached(&several, &Default::default()).unwrap();
        assert_eq!(found.len(), several.len());
        for (key, found) in several.into_iter().zip(found) {
            if let CachedRead::Known(value) = found {
                assert_eq!(
                    value.as_deref(),
                    model.live.get(&(ColumnFamily::Data, key.to_vec())).map(Vec::as_slice),
                    "multi-get"
                );
            }
        }
        assert_eq!(engine.get(column, key).unwrap().as_deref(), live.map(Vec::as_slice));
        assert_eq!(engine.get_persisted(column, key).unwrap().as_deref(), flushed.map(Vec::as_slice), "persisted");
        match engine.get_cached(column, key).unwrap() {
            CachedRead::Known(value) => assert_eq!(value.as_deref(), live.map(Vec::as_slice), "cached"),
            CachedRead::WouldBlock => {}
        }
    }
}

fn compare_view(view: &Arc<dyn View>, rows: &Rows, script: &mut Script<'_>) {
    let column = script.column();
    let start = script.key();
    let end = script.key();
    let ranges = [KeyRange::all(), KeyRange::new(start.clone(), Some(end)), KeyRange::new(start, None::<Vec<u8>>)];
    for range in ranges {
        for direction in [Direction::Forward, Direction::Reverse] {
            let mut cursor = view.cursor(column, range.clone(), direction);
            let mut scanned: Vec<(Bytes, Bytes)> = Vec::new();
            while let Some(row) = cursor.next().unwrap() {
                scanned.push(row);
            }
            if direction == Direction::Reverse {
                scanned.reverse();
            }
            let of_column = rows.range((Bound::Included((column, Vec::new())), Bound::Unbounded));
            let expected = of_column.take_while(|((of, _), _)| *of == column);
            let expected: Vec<(Bytes, Bytes)> = expected
                .filter(|((_, key), _)| range.contains(key))
                .map(|((_, key), value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
                .collect();
            assert_eq!(scanned, expected, "{direction:?} over {range:?} of {}", column.name());
        }
    }
    let key = script.key();
    assert_eq!(view.get(column, &key).unwrap().as_deref(), rows.get(&(column, key)).map(Vec::as_slice));
}
