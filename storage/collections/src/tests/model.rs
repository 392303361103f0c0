//! Compares every kind with a plain vector, as it grows into pages and shrinks again.

use super::{Database, ELEMENT_KINDS, TINY, text, with};
use crate::{Collection, Element, End, Kind, NoPages, Sizes, tree::Ids};
use bytes::Bytes;
use std::{
    collections::BTreeSet,
    ops::{Bound, Range, RangeBounds as _},
};

struct Run {
    database: Database,
    collection: Collection,
    /// In rank order for a list or sorted set, otherwise by name.
    model: Vec<Element>,
    rng: Ids,
}

impl Run {
    fn below(&mut self, limit: usize) -> usize {
        (self.rng.draw() % limit as u64) as usize
    }

    fn name(&mut self) -> Bytes {
        let number = self.below(1_000);
        match self.below(40) {
            0 => text(format!("{}{number}", "long ".repeat(50))),
            1 if number < 100 => vec![0xff, number as u8].into(),
            2 => text(format!("\"\\,]}}\né{number}")),
            3 => Bytes::new(),
            4..10 if !self.model.is_empty() => self.model[number % self.model.len()].name.clone(),
            _ => text(number),
        }
    }

    fn score(&mut self) -> f64 {
        match self.below(10) {
            0 => [f64::INFINITY, f64::NEG_INFINITY, -0.0, f64::MAX, 5e-324][self.below(5)],
            1 => f64::from_bits(self.rng.draw() >> 2),
            _ => self.below(8) as f64 - 3.0,
        }
    }

    fn elements(&mut self) -> Vec<Element> {
        let count = if self.below(8) == 0 { self.below(80) } else { 1 };
        let mut elements = Vec::new();
        for _ in 0..count {
            let mut element = Element::named(self.name());
            match self.database.kind {
                Kind::Hash => element.value = self.name(),
                Kind::SortedSet => element.score = self.score(),
                Kind::Set | Kind::List | Kind::Stream => {}
            }
            elements.push(element);
        }
        elements
    }

    fn names(&mut self) -> Vec<Bytes> {
        self.elements().into_iter().map(|element| element.name).collect()
    }

    fn span(&mut self) -> Range<usize> {
        let start = self.below(self.model.len() + 1);
        let length = if self.below(10) == 0 { self.below(150) } else { self.below(4) };
        start..self.model.len().min(start + length)
    }

    fn bound(&mut self) -> Bound<f64> {
        [Bound::Included(self.score()), Bound::Excluded(self.score()), Bound::Unbounded][self.below(3)]
    }

    fn sort(&self, elements: &mut [Element]) {
        if self.database.kind != Kind::List {
            elements.sort_by(|a, b| (a.score + 0.0).total_cmp(&(b.score + 0.0)).then(a.name.cmp(&b.name)));
        }
    }

    fn put(&mut self) {
        let elements = self.elements();
        let added = self.database.run(|pages| self.collection.extend(pages, elements.clone()));
        let mut model = self.model.clone();
        for element in elements {
            model.retain(|old| old.name != element.name);
            model.push(element);
        }
        assert_eq!(added as usize, model.len() - self.model.len());
        self.sort(&mut model);
        self.model = model;
    }

    fn delete(&mut self) {
        let span = self.span();
        if let Collection::SortedSet(set) = &mut self.collection
            && span.start.is_multiple_of(2)
        {
            let removed = self.database.run(|pages| set.remove_range(pages, wide(&span)));
            assert!(removed.into_iter().eq(self.model.drain(span).map(|element| (element.name, element.score))));
            return;
        }
        let mut names = self.names();
        names.extend(self.model[span].iter().map(|element| element.name.clone()));
        let removed = self
            .database
            .run(|pages| with!(&mut self.collection, Hash | Set | SortedSet, it => it.remove(pages, &names)));
        let before = self.model.len();
        self.model.retain(|element| !names.contains(&element.name));
        assert_eq!(removed as usize, before - self.model.len());
    }

    fn grow_list(&mut self) {
        let names = self.names();
        let name = self.name();
        let index = self.below(self.model.len() + 1);
        let choice = self.below(4);
        let list = with!(&mut self.collection, List, list => list);
        let elements = names.iter().cloned().map(Element::named);
        match choice {
            0 => {
                self.database.run(|pages| list.push(pages, End::Front, &names));
                self.model.splice(0..0, elements.rev());
            }
            1 => {
                self.database.run(|pages| list.push(pages, End::Back, &names));
                self.model.extend(elements);
            }
            2 => {
                self.database.run(|pages| list.insert(pages, index as u64, name.clone()));
                self.model.insert(index, Element::named(name));
            }
            _ => {
                let found = self.database.run(|pages| list.set(pages, index as u64, name.clone()));
                assert_eq!(found, index < self.model.len());
                if found {
                    self.model[index].name = name;
                }
            }
        }
    }

    fn shrink_list(&mut self) {
        let span = self.span();
        let choice = self.below(4);
        let length = self.model.len();
        let mut indexes: Vec<u64> = wide(&span).collect();
        indexes.extend((0..5).map(|_| self.below(length + 2) as u64));
        let list = with!(&mut self.collection, List, list => list);
        match choice {
            0 => {
                let popped = self.database.run(|pages| list.pop(pages, End::Front, span.len() as u64));
                assert!(popped.into_iter().eq(self.model.drain(..span.len()).map(|element| element.name)));
            }
            1 => {
                let popped = self.database.run(|pages| list.pop(pages, End::Back, span.len() as u64));
                assert!(
                    popped.into_iter().rev().eq(self.model.drain(length - span.len()..).map(|element| element.name))
                );
            }
            2 => {
                let keep = span.len() / 2..length - span.len() / 3;
                self.database.run(|pages| list.trim(pages, wide(&keep)));
                self.model = self.model[keep].to_vec();
            }
            _ => {
                let removed = self.database.run(|pages| list.remove(pages, &indexes));
                let kept = (0..length).filter(|index| !indexes.contains(&(*index as u64)));
                self.model = kept.map(|index| self.model[index].clone()).collect();
                assert_eq!(removed as usize, length - self.model.len());
            }
        }
    }

    fn read(&mut self) {
        let name = self.name();
        let span = self.span();
        let min = self.bound();
        let max = self.bound();
        let rank = self.model.iter().position(|element| element.name == name);
        match &self.collection {
            Collection::Hash(hash) => {
                let value = self.database.run(|pages| hash.get(pages, &name));
                assert_eq!(value, rank.map(|rank| self.model[rank].value.clone()));
            }
            Collection::Set(set) => assert_eq!(self.database.run(|pages| set.contains(pages, &name)), rank.is_some()),
            Collection::SortedSet(set) => {
                let found = self.database.run(|pages| set.rank(pages, &name));
                assert_eq!(found, rank.map(|rank| (rank as u64, self.model[rank].score)));
                let ranks = self.database.run(|pages| set.ranks_by_score(pages, min, max));
                let within = (0..self.model.len()).filter(|rank| (min, max).contains(&self.model[*rank].score));
                assert!(within.map(|rank| rank as u64).eq(ranks));
            }
            Collection::Stream(_) => unreachable!("streams have their own model"),
            Collection::List(list) => {
                let ranks: Vec<u64> = wide(&span).rev().chain([u64::MAX]).collect();
                let picked = self.database.run(|pages| list.pick(pages, &ranks));
                assert!(picked.iter().rev().eq(self.model[span].iter().map(|element| &element.name)));
            }
        }
    }

    fn commit(&mut self) {
        if self.below(20) == 0 {
            self.collection = self.database.run(|pages| self.collection.detach(pages, u64::MAX));
        }
        if self.collection.is_changed() {
            self.database.commit(&self.collection);
        }
        let stored = self.database.open();
        let mut elements = self.database.run(|pages| stored.elements(pages, 0..u64::MAX));
        if matches!(self.database.kind, Kind::Hash | Kind::Set) {
            self.sort(&mut elements);
        }
        assert_eq!(elements, self.model);
        self.collection = self.database.open();
    }

    fn step(&mut self, grows: bool) {
        let savepoint = self.collection.clone();
        let saved_model = self.model.clone();
        let adds = (self.below(6) > 0) == grows;
        match (self.database.kind, adds) {
            (Kind::List, true) => self.grow_list(),
            (Kind::List, false) => self.shrink_list(),
            (_, true) => self.put(),
            (_, false) => self.delete(),
        }
        if self.below(8) == 0 {
            self.collection = savepoint;
            self.model = saved_model;
        }
        assert_eq!(self.collection.len() as usize, self.model.len());
        self.read();
    }
}

fn wide(span: &Range<usize>) -> Range<u64> {
    span.start as u64..span.end as u64
}

fn compare_with_model(seeds: Range<u64>) {
    for kind in ELEMENT_KINDS {
        let mut level_max = 0;
        let mut became_small = false;
        for seed in seeds.clone() {
            println!("{kind}, seed {seed}");
            let sizes = Sizes { page_bytes: [80, 160, 400][seed as usize % 3], ..TINY };
            let mut database = Database { withholds: true, ..Database::new(kind, sizes, seed) };
            let collection = database.open();
            let mut run = Run { database, collection, model: Vec::new(), rng: Ids::new(!seed) };
            for step in 0..800 {
                let had_pages = !run.database.pages.is_empty();
                run.step(step % 400 < 200);
                if run.below(4) > 0 {
                    continue;
                }
                run.commit();
                level_max = level_max.max(run.database.check());
                became_small |=
                    had_pages && run.database.row.as_ref().is_some_and(|row| row.descriptor.paging.is_none());
            }
        }
        assert!(level_max >= 3 && became_small, "{kind}: level {level_max}");
    }
}

#[test]
fn collections_match_a_model() {
    compare_with_model(0..3);
}

#[test]
#[ignore = "takes a minute: ./dev nightly collections"]
fn collections_match_a_model_for_many_seeds() {
    compare_with_model(3..60);
}

#[test]
fn scan_returns_what_is_present_throughout() {
    for kind in [Kind::Hash, Kind::Set, Kind::SortedSet] {
        // It becomes small during the scan only if few elements stay.
        for staying in [5, 200] {
            let mut database = Database::new(kind, TINY, 1);
            let names: Vec<Bytes> = (0..1_000).map(text).collect();
            let elements: Vec<Element> = names.iter().cloned().map(Element::named).collect();
            database.extend(&elements[..500]);
            let mut seen = BTreeSet::new();
            let mut cursor = 0;
            for call in 0.. {
                let store = with!(database.open(), Hash | Set | SortedSet, it => it.0);
                let (next, found) = database.run(|pages| store.scan(pages, cursor, 7));
                assert!(found.len() <= 7 || !store.is_paged());
                seen.extend(found.into_iter().map(|element| element.name));
                cursor = next;
                if cursor == 0 {
                    break;
                }
                assert!(cursor < 1 << 48);
                if call % 8 == 7 {
                    database.apply(
                        |it, pages| with!(it, Hash | Set | SortedSet, it => it.remove(pages, &names[staying..])),
                    );
                } else {
                    database.extend(&elements[500..600 + call % 8 * 50]);
                }
            }
            assert!(names[..staying].iter().all(|name| seen.contains(name)), "{kind}");
        }
    }
}

#[test]
fn member_bounds_select_ranks() {
    for (count, score_step) in [(0, 0.0), (10, 0.0), (300, 0.0), (10, 1.0), (300, 1.0)] {
        let names: Vec<Bytes> = (0..count).map(|number| text(format!("{:03}", number * 2))).collect();
        let scores = (0..300u32).map(|rank| 1.5 + f64::from(rank / 2) * score_step);
        let entries: Vec<(Bytes, f64)> = names.iter().cloned().zip(scores).collect();
        let mut set = with!(Collection::new(Kind::SortedSet).with_sizes(TINY), SortedSet, set => set);
        set.insert(&mut NoPages, &entries).unwrap();
        let limits: [&[u8]; 6] = [b"", b"004", b"005", b"01", b"400", b"z"];
        let mut bounds = vec![Bound::Unbounded];
        bounds.extend(limits.map(Bound::Included));
        bounds.extend(limits.map(Bound::Excluded));
        for min in &bounds {
            for max in &bounds {
                let range = (min.map(Bytes::from_static), max.map(Bytes::from_static));
                let within = (0..count).filter(|rank| range.contains(&names[*rank as usize]));
                assert!(within.eq(set.ranks_by_member(&mut NoPages, *min, *max).unwrap()), "{min:?} {max:?}");
            }
        }
    }
}

#[test]
fn writing_what_is_there_changes_nothing() {
    for kind in ELEMENT_KINDS {
        for count in [3, 300] {
            let mut database = Database::new(kind, TINY, 1);
            let elements: Vec<Element> = (0..count).map(|number| Element::named(text(number))).collect();
            database.extend(&elements);
            let mut collection = database.open();
            if let Collection::List(list) = &mut collection {
                database.run(|pages| list.set(pages, 1, text(1)));
                database.run(|pages| list.trim(pages, 0..count));
            } else {
                database.run(|pages| collection.extend(pages, elements.clone()));
                database
                    .run(|pages| with!(&mut collection, Hash | Set | SortedSet, it => it.remove(pages, &[text("x")])));
            }
            assert!(!collection.is_changed());
            assert!(collection.finish(1).unwrap().edits.is_empty());
        }
    }
}
