//! Checks third-party histories against their published verdicts. They are outside the repository, in
//! `../shared/histories` or `KVORUM_HISTORIES`; without them these tests print `SKIPPED`.

use crate::command::check_text;
use kvorum_jepsen::{
    check::{Options, Verdict, find},
    history::{Format, Process, Record, RecordKind, Value, load, write_edn},
};
use serde_json::Value as Json;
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

/// Gives each of Elle's histories to `jepsen check` as EDN and as JSON, with the options of each published result.
#[test]
fn elle_verdicts_and_anomalies_match() {
    let Some(folder) = folder() else { return };
    let cases = fs::read_to_string(folder.join("elle/cases.jsonl")).unwrap();
    let mut checked = 0;
    for line in cases.lines() {
        let case: Json = serde_json::from_str(line).unwrap();
        let records: Vec<Record> = case["history"].as_array().unwrap().iter().map(record).collect();
        let mut edn = Vec::new();
        write_edn(&mut edn, &records).unwrap();
        let texts = [String::from_utf8(edn).unwrap(), case["history"].to_string()];
        for (check, text) in case["checks"].as_array().unwrap().iter().flat_map(|c| texts.iter().map(move |t| (c, t))) {
            let flags = format!("-o json --model {}{}", case["workload"].as_str().unwrap(), flags(&check["options"]));
            let (_, output, error) = check_text(text, &flags.split(' ').collect::<Vec<_>>());
            let context = format!("{} with {flags}: {output}{error}", case["name"]);
            let report = &serde_json::from_str::<Json>(&output).expect(&context)["checks"][0];
            let expected = check["valid"].as_bool().map_or("unknown", |valid| if valid { "ok" } else { "violation" });
            assert_eq!(report["verdict"], expected, "{context}");
            for anomaly in check["anomaly_types"].as_array().unwrap() {
                assert!(report["anomaly_types"].as_array().unwrap().contains(anomaly), "no {anomaly} in {context}");
            }
        }
        checked += 1;
    }
    assert!(checked >= 19, "only {checked} cases");
}

/// The flags for Elle's options, each after a space.
fn flags(options: &Json) -> String {
    let flag = |(name, value): (&String, &Json)| match (name.replace('_', "-"), value) {
        (name, Json::Array(words)) => {
            format!(" --{name}={}", words.iter().map(|word| word.as_str().unwrap()).collect::<Vec<_>>().join(","))
        }
        (name, Json::Bool(true)) => format!(" --{name}"),
        _ => String::new(),
    };
    options.as_object().unwrap().iter().map(flag).collect()
}

fn record(json: &Json) -> Record {
    let kind = RecordKind::parse(json["type"].as_str().unwrap()).unwrap();
    let process = Process::Client(json["process"].as_u64().unwrap());
    let value = Value::from_json(json["value"].clone()).unwrap();
    Record::new(json["index"].as_u64().unwrap(), process, kind, "txn").with_value(value)
}
