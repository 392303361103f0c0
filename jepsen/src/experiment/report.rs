//! The self-contained HTML report of a run: verdict, claims, plots over time, faults and checks.

use super::{
    measure::Window,
    nemeses::{FaultAttempt, outcome_name},
    probe::{ClaimResult, describe_value},
    run::{Request, RunData},
    verdict::Evaluation,
};
use crate::{
    check,
    history::{RecordKind, Value},
    real::nemesis::Outcome,
    workload::Sample,
};
use kvorum_plot::{Series, Shade, escape, timeline};
use std::fmt::Write as _;

const STYLE: &str = "body{font:15px system-ui,sans-serif;max-width:1040px;margin:2em auto;color:#222}\
    svg{width:100%;height:auto}.faults td:nth-child(-n+4){white-space:nowrap}\
    table{border-collapse:collapse;width:100%}td,th{text-align:left;padding:.25em .6em;border-bottom:1px solid #ddd;\
    vertical-align:top;overflow-wrap:break-word}.verdict{display:inline-block;padding:.2em .8em;border-radius:.3em;\
    color:#fff;background:#777}.ok{background:#2a7d2a}.violation{background:#b22}.unknown,.vacuous{background:#b70}\
    pre{background:#f6f6f6;padding:.6em;overflow:auto}";

/// Renders the report.
#[must_use]
pub fn page(request: &Request, data: &RunData, evaluation: &Evaluation) -> String {
    let experiment = &request.experiment;
    let verdict = evaluation.verdict.as_str();
    let mut page = format!(
        "<!doctype html><meta charset=utf-8><title>{name}: {verdict}</title><style>{STYLE}</style>\
         <h1>{name} <span class=\"verdict {verdict}\">{verdict}</span>{caveat}</h1><p>{about}</p>",
        caveat = if experiment.faults.is_empty() { " without any fault" } else { "" },
        name = escape(&experiment.name),
        about = escape(&experiment.about),
    );
    let _ = write!(
        page,
        "<p>{} nodes, seed {}, {} s of faults. Network: {}. Again: <code>{}</code></p>",
        experiment.nodes,
        request.seed,
        experiment.length.as_secs(),
        escape(&data.network.describe()),
        escape(&request.replay),
    );
    if let Some(shim) = &data.shim {
        let _ = write!(page, "<p>Disks and clocks, through a shim between kvd and the C library: {}</p>", escape(shim));
    }
    if let Some(rotations) = &data.rotations {
        let _ = write!(page, "<p>With TLS, access control, audit and encryption at rest: {rotations}.</p>");
    }
    if !evaluation.reasons.is_empty() {
        page.push_str("<h2>Why</h2><ul>");
        for (verdict, reason) in &evaluation.reasons {
            let _ = write!(page, "<li><b>{verdict}</b>: {}</li>", escape(reason));
        }
        page.push_str("</ul>");
    }
    claims(&mut page, evaluation);
    plots(&mut page, data);
    faults(&mut page, &data.attempts, data);
    checks(&mut page, evaluation);
    page
}

fn claims(page: &mut String, evaluation: &Evaluation) {
    let [before, after, hypothesis] = &evaluation.claims;
    page.push_str("<h2>Claims</h2><table><tr><th>when<th>claim<th>measured<th>kept</tr>");
    let groups =
        [("steady state, before", before), ("hypothesis, during faults", hypothesis), ("steady state, after", after)];
    for (when, claims) in groups {
        for ClaimResult { claim, value, holds } in claims {
            let value = describe_value(*value);
            let kept = holds.map_or("?", |holds| if holds { "yes" } else { "NO" });
            let _ = write!(page, "<tr><td>{when}<td>{}<td>{value}<td>{kept}</tr>", escape(claim));
        }
    }
    page.push_str("</table>");
}

fn plots(page: &mut String, data: &RunData) {
    let end_ns = data.samples.last().map_or(0, |sample| sample.ended_ns);
    let seconds = (end_ns / 1_000_000_000 + 1) as usize;
    let bins: Vec<Window> = (0..seconds as u64)
        .map(|second| Window::of(&data.samples, second * 1_000_000_000, (second + 1) * 1_000_000_000))
        .collect();
    let over = |value: &dyn Fn(&Window) -> Option<f64>| bins.iter().map(value).collect::<Vec<_>>();
    let shades: Vec<Shade> = data
        .attempts
        .iter()
        .filter(|attempt| attempt.is_installed())
        .map(|attempt| Shade {
            from_s: attempt.from_ns as f64 / 1e9,
            until_s: attempt.until_ns as f64 / 1e9,
            tooltip: attempt.name.clone(),
        })
        .collect();
    let counted = |kind| over(&|window: &Window| Some(window.count(kind) as f64));
    let answered = Series { name: "answered", colour: 0x008000, values: counted(RecordKind::Ok) };
    let failed = Series { name: "failed", colour: 0xffa500, values: counted(RecordKind::Fail) };
    let unknown = Series { name: "unknown", colour: 0xff0000, values: counted(RecordKind::Info) };
    let half = Series { name: "median", colour: 0x4682b4, values: over(&|bin| bin.latency_ms(50, Sample::is_ok)) };
    let high = Series { name: "p99", colour: 0x000080, values: over(&|bin| bin.latency_ms(99, Sample::is_ok)) };
    page.push_str("<h2>Over time</h2>");
    let length = seconds as f64;
    page.push_str(&timeline("Throughput", "/s", length, &[answered], &shades));
    page.push_str(&timeline("Not answered", "/s", length, &[failed, unknown], &shades));
    page.push_str(&timeline("Latency of what was answered", "ms", length, &[half, high], &shades));
}

fn faults(page: &mut String, attempts: &[FaultAttempt], data: &RunData) {
    let faulty = &data.phases[1];
    let availability = faulty.availability_percent().map_or("?".to_owned(), |percent| format!("{percent:.0} %"));
    let recoveries: Vec<String> = faulty.recoveries_ms.iter().map(|ms| format!("{ms:.0}")).collect();
    let _ = write!(
        page,
        "<h2>Faults</h2><p>Seconds with an acknowledged write during the faults: {availability}. From a leader's \
         fault to the next acknowledged write on one of its shards, ms: {}. From healing to the end of the first \
         period in which every write was acknowledged: {} ms.</p>",
        if recoveries.is_empty() { "no leader was hit".to_owned() } else { recoveries.join(", ") },
        data.stable_after_ms,
    );
    page.push_str("<table class=faults><tr><th>from<th>until<th>fault<th>outcome<th>at the start<th>at the end</tr>");
    for attempt in attempts {
        let (start, end) = match &attempt.outcome {
            Outcome::Installed(details) => (describe(details, "<br>"), describe(&attempt.seen, "<br>")),
            Outcome::Indeterminate(reason) => (escape(reason), describe(&attempt.seen, "<br>")),
            Outcome::Skipped(reason) => (escape(reason), String::new()),
        };
        let _ = write!(
            page,
            "<tr><td>{:.1} s<td>{:.1} s<td>{}<td>{}<td>{start}<td>{end}</tr>",
            attempt.from_ns as f64 / 1e9,
            attempt.until_ns as f64 / 1e9,
            escape(&attempt.name),
            outcome_name(&attempt.outcome),
        );
    }
    page.push_str("</table>");
    if !data.operators.is_empty() {
        page.push_str("<p>Operators by purpose:</p><ul>");
        for (what, outcomes) in &data.operators {
            let _ = write!(page, "<li>{}: {}</li>", escape(what), escape(&outcomes.summary()));
        }
        page.push_str("</ul>");
    }
    if !data.crashes.is_empty() {
        page.push_str("<p>Nodes that exited unexpectedly or became poisoned:</p><ul>");
        for crash in &data.crashes {
            let _ = write!(page, "<li>{}</li>", escape(&crash.describe()));
        }
        page.push_str("</ul>");
    }
}

/// Renders what a nemesis observed as HTML: `name: value` for each field that has a value, joined by `separator`.
fn describe(value: &Value, separator: &str) -> String {
    match value {
        Value::Nil => String::new(),
        Value::Bool(yes) => if *yes { "yes" } else { "no" }.to_owned(),
        Value::Int(number) => number.to_string(),
        Value::Text(text) => escape(text),
        Value::List(members) => members.iter().map(nested).collect::<Vec<_>>().join(", "),
        Value::Map(fields) => {
            let fields = fields.iter().map(|(name, value)| (name, nested(value))).filter(|(_, text)| !text.is_empty());
            let lines = fields.map(|(name, text)| {
                let (name, unit) = name.strip_suffix("_ms").map_or((name.as_str(), ""), |name| (name, " ms"));
                format!("{}: {text}{unit}", escape(&name.replace('_', " ")))
            });
            lines.collect::<Vec<_>>().join(separator)
        }
    }
}

fn nested(value: &Value) -> String {
    let text = describe(value, ", ");
    if matches!(value, Value::Map(_)) && !text.is_empty() { format!("({text})") } else { text }
}

fn checks(page: &mut String, evaluation: &Evaluation) {
    page.push_str("<h2>Checks</h2><table><tr><th>history<th>operations<th>check<th>verdict<th>answers judged</tr>");
    for checked in &evaluation.checked {
        let file = checked.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        for report in &checked.reports {
            let verdict = report.verdict.as_str();
            let _ = write!(
                page,
                "<tr><td><a href=\"{file}\">{file}</a><td>{}<td>{}<td><span class=\"verdict {verdict}\">{verdict}</span>\
                 <td>{}</tr>",
                checked.history.operations.len(),
                escape(&report.model),
                report.coverage.checked,
            );
        }
    }
    page.push_str("</table>");
    for checked in &evaluation.checked {
        for finding in checked.reports.iter().flat_map(|report| report.findings.iter().take(3)) {
            let _ = write!(page, "<pre>{}</pre>", escape(&check::window(&checked.history, finding)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observations_are_escaped_lines_without_empty_fields() {
        let seen = serde_json::json!({
            "cut": ["n1", "<b>"], "leader": null, "new_node": {"is_up": true, "nodes": []}, "ready_after_ms": 678,
        });
        assert_eq!(
            describe(&Value::from_json(seen).unwrap(), "<br>"),
            "cut: n1, &lt;b&gt;<br>new node: (is up: yes)<br>ready after: 678 ms"
        );
    }
}
