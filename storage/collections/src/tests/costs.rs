//! Counts the rounds, pages and bytes of operations, each on a freshly opened row with nothing cached.

use super::{Cost, Database, ELEMENT_KINDS, text, with};
use crate::{Collection, Element, End, Error, Kind, NoPages, Pages, Result, Set, Sizes};
use bytes::Bytes;

const PAGE_BYTES: usize = 4 << 10;
const REPEATS: usize = 200;

/// Names and values have 16 bytes.
fn element(number: u64) -> Element {
    let name = text(format!("element:{number:08}"));
    Element { name: name.clone(), value: name, score: (number * 7_919 % 1_000_003) as f64 }
}

/// Its pages are as full as they are in use: those of a list entirely, and others to three quarters.
fn filled(kind: Kind, count: u64) -> Database {
    let page_bytes = if kind == Kind::List { PAGE_BYTES } else { PAGE_BYTES / 4 * 3 };
    let mut database = Database::new(kind, Sizes { page_bytes, ..Sizes::default() }, 1);
    database.extend(&(0..count).map(element).collect::<Vec<_>>());
    Database { sizes: Sizes::default(), ..database }
}

/// Takes the number of an element that exists.
type Operation = fn(&mut Collection, &mut dyn Pages, u64) -> Result<()>;

const OPERATIONS: [(Kind, &str, Operation); 9] = [
    (Kind::Hash, "HGET", |it, pages, at| with!(it, Hash, it => it.get(pages, &element(at).name).map(drop))),
    (Kind::Hash, "HSET", |it, pages, at| it.extend(pages, vec![element(at + 5_000_000)]).map(drop)),
    (Kind::Hash, "HDEL", |it, pages, at| with!(it, Hash, it => it.remove(pages, &[element(at).name]).map(drop))),
    (Kind::List, "LINDEX", |it, pages, at| with!(it, List, it => it.get(pages, at).map(drop))),
    (Kind::List, "RPUSH", |it, pages, at| it.extend(pages, vec![element(at)]).map(drop)),
    (Kind::List, "LPOP", |it, pages, _| with!(it, List, it => it.pop(pages, End::Front, 1).map(drop))),
    (Kind::SortedSet, "ZRANK", |it, pages, at| with!(it, SortedSet, it => it.rank(pages, &element(at).name).map(drop))),
    (Kind::SortedSet, "ZADD", |it, pages, at| {
        it.extend(pages, vec![Element { score: element(at + 77).score, ..element(at) }]).map(drop)
    }),
    (Kind::SortedSet, "ZPOPMIN", |it, pages, _| with!(it, SortedSet, it => it.remove_range(pages, 0..1).map(drop))),
];

/// The totals of each operation's repeats. It prints the means.
fn measure(count: u64) -> Vec<Cost> {
    let mut totals = Vec::new();
    for group in OPERATIONS.chunks(3) {
        let mut database = filled(group[0].0, count);
        for (_, name, operation) in group {
            let mut total = Cost::default();
            for repeat in 0..REPEATS as u64 {
                database.apply(|collection, pages| operation(collection, pages, repeat * (count / REPEATS as u64)));
                total.rounds += database.cost.rounds;
                total.pages_read += database.cost.pages_read;
                total.bytes_read += database.cost.bytes_read;
                total.pages_written += database.cost.pages_written;
                total.bytes_written += database.cost.bytes_written;
            }
            let mean = |total: usize| total as f64 / REPEATS as f64;
            println!(
                "{count} {name}: {:.1} rounds, read {:.1} pages, {:.1} KiB, wrote {:.1} pages, {:.1} KiB",
                mean(total.rounds),
                mean(total.pages_read),
                mean(total.bytes_read) / 1024.0,
                mean(total.pages_written),
                mean(total.bytes_written) / 1024.0
            );
            totals.push(total);
        }
        database.check();
    }
    totals
}

fn compare_with_2000_elements(count: u64) {
    for (small, large) in measure(2_000).into_iter().zip(measure(count)) {
        assert!(small.pages_read <= 4 * REPEATS && small.bytes_written <= 4 * PAGE_BYTES * REPEATS, "{small:?}");
        assert!(large.rounds <= 3 * small.rounds, "{small:?} {large:?}");
        let moved = |cost: Cost| cost.bytes_read + cost.bytes_written;
        // The end of a list has a half-full leaf on average, and may have a full branch above it.
        assert!(moved(large) <= moved(small) * 7 / 2, "{small:?} {large:?}");
    }
}

#[test]
fn cost_grows_slowly() {
    compare_with_2000_elements(40_000);
}

#[test]
#[ignore = "takes a minute: ./dev nightly collections"]
fn cost_at_a_million_elements() {
    compare_with_2000_elements(1_000_000);
}

#[test]
fn many_members_take_one_round_for_each_level() {
    let mut database = filled(Kind::Set, 30_000);
    let level = usize::from(database.check());
    let names: Vec<Bytes> = (0..10_000).map(|number| element(number * 3).name).collect();
    let found = database.apply(|it, pages| with!(it, Set, it => it.contains_many(pages, &names)));
    assert_eq!(found, [true; 10_000]);
    assert_eq!(database.cost.rounds, level);
    assert_eq!(database.apply(|it, pages| with!(it, Set, it => it.remove(pages, &names))), 10_000);
    assert_eq!(database.cost.rounds, level);
}

#[test]
fn trim_does_not_read_dropped_leaves() {
    for (keep, is_paged) in [(20_000..30_000, true), (20_000..20_400, false)] {
        let mut database = filled(Kind::List, 100_000);
        database.apply(|it, pages| with!(it, List, it => it.trim(pages, keep.clone())));
        assert!(database.cost.pages_read <= 10, "{:?}", database.cost);
        database.check();
        assert_eq!(database.open().is_paged(), is_paged);
    }
}

#[test]
fn queue_keeps_its_pages_full() {
    for (push, pop) in [(End::Back, End::Front), (End::Front, End::Back)] {
        let mut database = Database::new(Kind::List, Sizes::default(), 1);
        for number in 0..4_000 {
            database.apply(|it, pages| with!(it, List, it => it.push(pages, push, &[vec![b'j'; 100].into()])));
            if number % 2 == 0 {
                database.apply(|it, pages| with!(it, List, it => it.pop(pages, pop, 1)));
            }
        }
        assert!(database.page_bytes() > database.pages.len() * PAGE_BYTES * 9 / 10);
    }
}

#[test]
fn scattered_removals_merge_pages() {
    let mut database = filled(Kind::Hash, 4_000);
    for number in 0..3_600 {
        database.apply(|it, pages| with!(it, Hash, it => it.remove(pages, &[element(number).name])));
    }
    assert!(database.page_bytes() > database.pages.len() * PAGE_BYTES / 3);
}

#[test]
fn neighbours_do_not_rewrite_an_oversized_element() {
    for kind in ELEMENT_KINDS {
        let mut database = Database::new(kind, Sizes::default(), 1);
        database.extend(&[Element { score: 5e5, ..Element::named(vec![b'x'; 100_000].into()) }]);
        for number in 0..300 {
            if kind == Kind::List {
                let index = number / 2 + number % 2;
                database.apply(|it, pages| with!(it, List, it => it.insert(pages, index, element(number).name)));
            } else {
                database.extend(&[element(number)]);
            }
            assert!(database.cost.bytes_written < 6 * PAGE_BYTES, "{kind}: {:?}", database.cost);
        }
        database.check();
        assert!(database.pages.len() <= 16, "{kind}: {} pages", database.pages.len());
    }
}

#[test]
fn long_shared_prefixes_keep_the_root_small_and_the_tree_low() {
    let mut database = Database::new(Kind::SortedSet, Sizes::default(), 1);
    database.extend(&[Element::named(text("a"))]);
    for number in (0..128).rev() {
        database.extend(&[Element::named(text(format!("{}{number:03}", "p".repeat(5_000))))]);
        assert!(database.check() <= 8);
    }
}

#[test]
fn copy_that_is_too_large_reads_nothing() {
    let collection = filled(Kind::Set, 2_000).open();
    let bytes = collection.bytes();
    let refused = collection.detach(&mut NoPages, bytes - 1).unwrap_err();
    assert_eq!(refused, Error::TooLarge { bytes, bytes_max: bytes - 1 });
    assert_eq!(collection.detach(&mut NoPages, bytes).unwrap_err(), Error::Missing);
}

#[test]
fn many_names_in_one_operation_share_a_small_collections_elements() {
    let members = [Bytes::from_static(b"a"), Bytes::from_static(b"b"), Bytes::from_static(b"c")];
    let mut set = Set::new();
    assert_eq!(set.insert(&mut NoPages, &members).unwrap(), 3);

    let picked = set.pick(&mut NoPages, &[1; 1_000]).unwrap();
    assert_eq!(picked, vec![members[1].clone(); 1_000]);
    assert_eq!(picked[0].as_ptr(), picked[999].as_ptr());

    let names: Vec<Bytes> = ["c", "x", "a"].into_iter().cycle().take(6_000).map(Bytes::from).collect();
    assert_eq!(set.contains_many(&mut NoPages, &names).unwrap(), [true, false, true].repeat(2_000));
    assert_eq!(set.remove(&mut NoPages, &names).unwrap(), 2);
    assert_eq!(set.range(&mut NoPages, 0..3).unwrap(), [members[1].clone()]);
    assert_eq!(set.insert(&mut NoPages, &names).unwrap(), 3);
    assert_eq!(set.len(), 4);
}
