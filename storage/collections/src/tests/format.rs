//! Golden bytes of rows and pages, and decoding of corrupt ones.

use super::{Database, ELEMENT_KINDS, TINY, text, with};
use crate::{
    Collection, Descriptor, Element, Error, Kind, NoPages, Pages, Result, Sizes,
    page::{Child, Key, Layout, Node, Separator},
};
use bytes::Bytes;

fn element(name: &[u8], value: &[u8], score: f64) -> Element {
    Element { name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value), score }
}

fn json_of(kind: Kind, elements: &[Element]) -> Bytes {
    let mut database = Database::new(kind, Sizes::default(), 1);
    database.extend(elements);
    database.row.expect("a row").value
}

#[test]
fn small_collections_have_golden_json() {
    let elements = [
        element(b"z", b"\xff", 2.0),
        element(b"a\"\\/\n\x01\x7f\xc3\xa9", b"", 0.1 + 0.2),
        element(b"", b"1", f64::NEG_INFINITY),
    ];
    let name = "\"a\\\"\\\\/\\n\\u0001\x7fé\"";
    assert_eq!(json_of(Kind::Hash, &elements), format!(r#"{{"z":{{"base64":"/w=="}},{name}:"","":"1"}}"#));
    assert_eq!(json_of(Kind::Set, &elements), format!(r#"["z",{name},""]"#));
    assert_eq!(json_of(Kind::SortedSet, &elements), format!(r#"[["","-inf"],[{name},0.30000000000000004],["z",2]]"#));
    let binary = [element(b"\xff", b"", 0.0)];
    assert_eq!(json_of(Kind::List, &binary), r#"[{"base64":"/w=="}]"#);
    assert_eq!(json_of(Kind::Hash, &binary), r#"{"$collection":"hash","count":1}"#);
}

#[test]
fn set_of_integers_ascends_until_another_member_comes() {
    let members = ["10", "-3", "2", "02", "1"].map(|name| Element::named(text(name)));
    assert_eq!(json_of(Kind::Set, &members), r#"["-3","2","10","02","1"]"#);
}

#[test]
fn collection_is_small_up_to_the_limit_and_again_well_below_it() {
    let mut database = Database::new(Kind::List, Sizes::default(), 1);
    database.extend(&[Element::named(text(""))]);
    for (length, is_paged) in [(16_380, false), (16_381, true), (10_000, true), (8_000, false)] {
        database.apply(|it, pages| with!(it, List, it => it.set(pages, 0, vec![b'x'; length].into())));
        assert_eq!(database.open().is_paged(), is_paged, "{length}");
    }
}

#[test]
fn pages_have_golden_bytes() {
    let leaf = Node::leaf(vec![element(b"n", b"v", 1.5)]);
    let low = Separator { order: 9, name: text("s") };
    let branch = Node::branch(2, vec![Child { low, count: 300, bytes: 5, bytes_below: 6, ..Child::default() }]);
    let cases: [(Layout, &Node, &[u8]); 7] = [
        (Layout::Hash, &leaf, b"\x01\x01\0\x01n\x01v"),
        (Layout::Set, &leaf, b"\x01\x02\0\x01n"),
        (Layout::Scores, &leaf, b"\x01\x03\0\x01n\x3f\xf8\0\0\0\0\0\0"),
        (Layout::List, &leaf, b"\x01\x04\0\x01n"),
        (Layout::Members, &leaf, b"\x01\x05\0\x01n\x3f\xf8\0\0\0\0\0\0"),
        (Layout::List, &branch, b"\x01\x04\x02\0\0\0\0\0\0\0\x07\xac\x02\x05\x06"),
        (Layout::Set, &branch, b"\x01\x02\x02\0\0\0\0\0\0\0\x07\xac\x02\x05\x06\0\0\0\0\0\0\0\x09\x01s"),
    ];
    for (layout, node, bytes) in cases {
        assert_eq!(node.encode(layout, &mut |_| 7), bytes);
        assert_eq!(node.bytes(layout), bytes.len() as u64);
        assert_eq!(Node::decode(layout, Bytes::from_static(bytes)).unwrap().encode(layout, &mut |_| 7), bytes);
    }
    let newer = Node::decode(Layout::Set, Bytes::from_static(b"\x02\x02\0\x01n"));
    assert_eq!(newer.unwrap_err(), Error::Corrupt("a page has an unknown version"));
    assert_eq!(Key::by_name(b"").order, 0x2d06_8005_38d3);
    assert_eq!(Key::by_score(1.5, b"").order, 0xbff8 << 48);
}

#[test]
fn row_of_a_sorted_set_has_golden_roots() {
    let mut database = Database::new(Kind::SortedSet, Sizes { small_bytes_max: 0, ..TINY }, 1);
    database.extend(&[element(b"n", b"", 0.0)]);
    let root = database.row.unwrap().descriptor.paging.unwrap().root;
    assert_eq!(root, &b"\x0d\x01\x03\0\x01n\0\0\0\0\0\0\0\0\x0d\x01\x05\0\x01n\0\0\0\0\0\0\0\0"[..]);
}

#[test]
fn score_that_is_not_a_number_is_refused() {
    let mut set = Collection::new(Kind::SortedSet);
    let elements = vec![element(b"a", b"", 1.0), element(b"b", b"", f64::NAN)];
    assert_eq!(set.extend(&mut NoPages, elements), Err(Error::NotANumber));
    assert!(set.is_empty());
}

fn exercise(value: &[u8], descriptor: &Descriptor, pages: &mut dyn Pages) -> Result<()> {
    let mut collection = Collection::open(value, descriptor)?.with_sizes(TINY);
    collection.extend(pages, (0..40).map(|number| element(&text(number * 3), b"new", 1.0)).collect())?;
    let names: Vec<Bytes> = (0..100).map(text).collect();
    match &mut collection {
        Collection::List(list) => list.trim(pages, 30..60)?,
        Collection::SortedSet(set) => drop(set.remove_range(pages, 10..80)?),
        other => drop(with!(other, Hash | Set, it => it.remove(pages, &names)?)),
    }
    collection.elements(pages, 0..u64::MAX)?;
    assert_eq!(collection.finish(1).is_none(), collection.is_empty());
    Ok(())
}

/// Overwrites bytes of a valid row or page. Operations may fail, but must not panic or loop.
#[test]
fn fuzz_corrupt_rows_and_pages() {
    let mut databases = Vec::new();
    for kind in ELEMENT_KINDS {
        for count in [8, 120] {
            let mut database = Database::new(kind, TINY, 1);
            let elements: Vec<Element> = (0..count).map(|at| element(&text(at), b"\xff", f64::from(at))).collect();
            database.extend(&elements);
            databases.push((database.row.unwrap(), database.pages));
        }
    }
    let databases = std::panic::AssertUnwindSafe(databases);
    bolero::check!().with_iterations(10_000).with_max_len(9).for_each(|input: &[u8]| {
        let [choice, target, changes @ ..] = input else { return };
        let (mut row, mut pages) = databases[usize::from(*choice) % databases.len()].clone();
        let target = pages.values_mut().nth(usize::from(*target) % 40);
        let root = row.descriptor.paging.as_mut().map(|paging| &mut paging.root);
        let bytes = target.or(root).unwrap_or(&mut row.value);
        let mut corrupt = bytes.to_vec();
        for change in changes.chunks(2) {
            let at = usize::from(change[0]) % corrupt.len();
            match change.get(1) {
                Some(byte) => corrupt[at] = *byte,
                None => corrupt.truncate(at),
            }
        }
        *bytes = corrupt.into();
        let result = exercise(&row.value, &row.descriptor, &mut |id| pages.get(&id).cloned());
        assert!(result.is_ok() || !changes.is_empty());
    });
}
