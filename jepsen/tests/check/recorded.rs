//! Checks third-party histories against their published verdicts. They are outside the repository, in
//! `../shared/histories` or `KVORUM_HISTORIES`; without them these tests print `SKIPPED`.

use kvorum_jepsen::{
    check::{Options, Verdict, find},
    history::{Format, Process, Record, RecordKind, Value, load, read_edn, write_edn},
};
use std::{
    fs,
    path::{Path, PathBuf},
};

fn folder() -> Option<PathBuf> {
    let default_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/histories");
    let folder = std::env::var_os("KVORUM_HISTORIES").map_or(default_path, PathBuf::from);
    if !folder.is_dir() {
        println!("SKIPPED: {} is not there; name the folder in KVORUM_HISTORIES", folder.display());
        return None;
    }
    Some(folder)
}

#[test]
fn porcupine_verdicts_match() {
    let Some(folder) = folder() else { return };
    let folder = folder.join("porcupine");
    let verdicts = fs::read_to_string(folder.join("verdicts.tsv")).unwrap();
    let mut checked = 0;
    for line in verdicts.lines().skip(1) {
        let [file, expected, model] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let (format, check) = match model {
            "etcd_cas_register" => (Format::PorcupineEtcd, "cas-register"),
            _ => (Format::PorcupineKv, "kv"),
        };
        for format in [format, Format::Auto] {
            let history = load(&folder.join(file), format).unwrap();
            let report = (find(check).unwrap().run)(&history, &Options::default()).unwrap();
            let expected = if expected == "ok" { Verdict::Ok } else { Verdict::Violation };
            assert_eq!(report.verdict, expected, "{file}: {:?}", report.reasons);
        }
        checked += 1;
    }
    assert!(checked > 50, "only {checked} histories");
    println!("{checked} verdicts of Porcupine's are right");
}

/// Only checks that Elle's histories can be written and read back, not their verdicts.
#[test]
fn elle_cases_round_trip_through_edn() {
    let Some(folder) = folder() else { return };
    let cases = fs::read_to_string(folder.join("elle/cases.jsonl")).unwrap();
    let mut read = 0;
    for line in cases.lines() {
        let case: serde_json::Value = serde_json::from_str(line).unwrap();
        let records: Vec<Record> = case["history"].as_array().unwrap().iter().map(record).collect();
        let mut written = Vec::new();
        write_edn(&mut written, &records).unwrap();
        let text = String::from_utf8(written).unwrap();
        let back: Vec<Record> = read_edn(&text).unwrap().into_iter().map(|(_, record)| record).collect();
        assert_eq!(back, records, "{}", case["name"]);
        assert!(text.contains("[:append :") || text.contains("[:w :") || text.contains("[:r :"), "{text}");
        read += 1;
    }
    assert!(read >= 19, "only {read} cases");
}

fn record(json: &serde_json::Value) -> Record {
    let kind = RecordKind::parse(json["type"].as_str().unwrap()).unwrap();
    let process = Process::Client(json["process"].as_u64().unwrap());
    let value = Value::from_json(json["value"].clone()).unwrap();
    Record::new(json["index"].as_u64().unwrap(), process, kind, "txn").with_value(value)
}
