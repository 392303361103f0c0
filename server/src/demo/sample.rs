//! Loads the embedded sample of flights, with the keys and values that `kvctl import` would write.

use super::layout::{Layout, Port};
use anyhow::{Context as _, Result};
use flate2::read::GzDecoder;
use kvorum_client::{Client, Options};
use std::{io, time::Duration};

/// No cell has a comma, a quote or a backslash, and all numbers are integers.
const FLIGHTS: &[u8] = include_bytes!("../../../data/flights-sample.csv.gz");

const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn load(layout: &Layout) -> Result<()> {
    let rows = rows(&io::read_to_string(GzDecoder::new(FLIGHTS))?);
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    let client = Client::connect(layout.addresses(Port::Client), options).await?;
    let cp = client.keyspace("demo");
    let ap = client.keyspace("demo-ap").leaderless();
    let (cp_results, ap_results) = tokio::join!(cp.put_many(rows.clone()), ap.put_many(rows));
    for written in cp_results.into_iter().chain(ap_results) {
        written.with_context(|| format!("cannot load the sample into {}", layout.directory.display()))?;
    }
    Ok(())
}

fn rows(csv: &str) -> Vec<(String, String)> {
    let mut lines = csv.lines();
    let header = lines.next().unwrap_or_default();
    let mut rows = Vec::new();
    for line in lines {
        let cells: Vec<(&str, &str)> = header.split(',').zip(line.split(',')).collect();
        let cell = |wanted: &str| cells.iter().find(|(name, _)| *name == wanted).map_or("", |(_, text)| *text);
        let key = format!("{}/{}{}/{}", cell("time_hour"), cell("carrier"), cell("flight"), cell("origin"));
        let fields: Vec<String> = cells.iter().map(|(name, text)| json_field(name, text)).collect();
        rows.push((key, format!("{{{}}}", fields.join(","))));
    }
    rows
}

fn json_field(name: &str, text: &str) -> String {
    if text == "NA" {
        format!(r#""{name}":null"#)
    } else if text.parse::<i64>().is_ok() {
        format!(r#""{name}":{text}"#)
    } else {
        format!(r#""{name}":"{text}""#)
    }
}
