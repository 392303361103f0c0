//! Pub/Sub checker: a session receives a message at most once and in its publisher's order, and delivery resumes.
//!
//! Messages may be lost. But between each publisher and subscriber, delivery may stop only for a limited time, in which
//! faults do not count. That time begins again when a fault cuts off the subscriber, whose node then has to start too.
//! A message of unknown outcome may be published late, so it has no place in the order.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{Fault, History, Operation, Value},
    model::{invalid_value, unknown_operation},
};
use std::collections::BTreeMap;

/// Allows for a node's start, and for its peers to connect to it again.
const GAP_MS_MAX: u64 = 5_000;

/// Operations by session, in order.
type Sessions<'a> = BTreeMap<String, Vec<&'a Operation>>;

/// A message that a subscriber got.
struct Delivery<'a> {
    publish: &'a Operation,
    receive: &'a Operation,
}

/// Checks a history of `publish` and `receive` on one channel.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut messages = BTreeMap::new();
    let mut publishers = Sessions::new();
    let mut subscribers = Sessions::new();
    for operation in &history.operations {
        match operation.name.as_str() {
            "publish" => {
                if messages.insert(&operation.argument, operation).is_some() {
                    return Err(invalid_value(operation, &operation.argument, "a unique message").into());
                }
                publishers.entry(operation.session_name()).or_default().push(operation);
            }
            "receive" => subscribers.entry(operation.session_name()).or_default().push(operation),
            _ => return Err(unknown_operation(operation, "publish, receive").into()),
        }
    }
    let mut findings = Vec::new();
    let mut checked = 0;
    for (subscriber, receives) in &subscribers {
        let deliveries = deliveries(receives, &messages, &mut findings)?;
        let outages = outages(history, receives);
        for (publisher, publishes) in &publishers {
            let delivered = deliveries.get(publisher).map_or(&[][..], Vec::as_slice);
            checked += delivered.len();
            findings.extend(first_out_of_order(delivered));
            if let Some([from, until]) = first_long_gap(history, publishes, delivered, &outages) {
                let what = format!(
                    "delivery stopped: {subscriber} got nothing that {publisher} published between #{from} and \
                     #{until}, for more than {GAP_MS_MAX} ms without a fault"
                );
                findings.push(Finding::new(None, what, &[from, until]));
            }
        }
    }
    Ok(Report::new("pubsub", Coverage::of(history, checked, "message that was received"), findings, Vec::new()))
}

/// What one subscriber got, by publisher. Reports the messages that came twice or were never published.
fn deliveries<'a>(
    receives: &[&'a Operation],
    messages: &BTreeMap<&Value, &'a Operation>,
    findings: &mut Vec<Finding>,
) -> Result<BTreeMap<String, Vec<Delivery<'a>>>, InvalidHistory> {
    let mut deliveries: BTreeMap<String, Vec<Delivery<'a>>> = BTreeMap::new();
    let mut seen = BTreeMap::new();
    for receive in receives.iter().copied().filter(|receive| receive.is_ok()) {
        let Some(received) = receive.result.as_list() else {
            return Err(invalid_value(receive, &receive.result, "a list of messages").into());
        };
        for message in received {
            let Some(publish) = messages.get(message).copied().filter(|publish| publish.may_have_happened()) else {
                findings.push(Finding::new(None, format!("{message} was received but not published"), &[receive.id]));
                continue;
            };
            if let Some(earlier) = seen.insert(message, receive.id) {
                findings.push(Finding::new(None, format!("{message} was received twice"), &[earlier, receive.id]));
                continue;
            }
            deliveries.entry(publish.session_name()).or_default().push(Delivery { publish, receive });
        }
    }
    Ok(deliveries)
}

fn first_out_of_order(delivered: &[Delivery<'_>]) -> Option<Finding> {
    let mut newest = delivered.first()?;
    for next in delivered {
        if next.publish.precedes(newest.publish) {
            let what = format!("{} was received after the later {}", next.publish.argument, newest.publish.argument);
            let operations = [next.publish.id, next.receive.id, newest.publish.id, newest.receive.id];
            return Some(Finding::new(None, what, &operations));
        }
        if next.publish.invoked_ns > newest.publish.invoked_ns {
            newest = next;
        }
    }
    None
}

/// The receives that failed during a fault, right after one that succeeded.
fn outages<'a>(history: &History, receives: &[&'a Operation]) -> Vec<&'a Operation> {
    let mut outages = Vec::new();
    for pair in receives.windows(2) {
        let began_ns = pair[0].invoked_ns;
        let ended_ns = pair[1].ended_ns.unwrap_or(u64::MAX);
        let overlaps = |fault: &Fault| fault.from_ns <= ended_ns && began_ns <= fault.until_ns.unwrap_or(u64::MAX);
        if pair[0].is_ok() && !pair[1].is_ok() && history.faults.iter().any(overlaps) {
            outages.push(pair[1]);
        }
    }
    outages
}

/// The ids of two operations that are too far apart, with no delivery and no outage between them.
fn first_long_gap(
    history: &History,
    publishes: &[&Operation],
    delivered: &[Delivery<'_>],
    outages: &[&Operation],
) -> Option<[usize; 2]> {
    let mut bounds: Vec<&Operation> = delivered.iter().map(|delivery| delivery.publish).collect();
    bounds.extend(outages);
    bounds.push(publishes.first()?);
    bounds.push(publishes.last()?);
    bounds.sort_by_key(|publish| publish.id);
    for pair in bounds.windows(2) {
        if time_without_fault_ns(history, pair[0].invoked_ns, pair[1].invoked_ns) > GAP_MS_MAX * 1_000_000 {
            return Some([pair[0].id, pair[1].id]);
        }
    }
    None
}

fn time_without_fault_ns(history: &History, from_ns: u64, until_ns: u64) -> u64 {
    let mut total_ns = 0;
    let mut healed_ns = from_ns;
    for fault in &history.faults {
        total_ns += fault.from_ns.min(until_ns).saturating_sub(healed_ns);
        healed_ns = healed_ns.max(fault.until_ns.unwrap_or(u64::MAX));
    }
    total_ns + until_ns.saturating_sub(healed_ns)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    fn findings_of(received: &str) -> Vec<String> {
        let published = "1-2 c1 publish 1 ok\n3-4 c1 publish 2 ok\n5-6 c1 publish 3 fail\n7-8 c3 publish 4 ok";
        let lines = format!("{published}\n9-10 c2 receive - {received}");
        reasons(check(&history(&lines), &Options::default()).unwrap())
    }

    #[test]
    fn lost_messages_and_any_order_between_publishers_pass() {
        assert!(findings_of("[4,1,2]").is_empty());
        assert!(findings_of("[2]").is_empty());
        assert_eq!(findings_of("[]"), ["there is nothing to judge: no message that was received"]);
    }

    #[test]
    fn repeated_reordered_and_refused_messages_are_violations() {
        assert_eq!(findings_of("[1,2,1]"), ["1 was received twice"]);
        assert_eq!(findings_of("[2,4,1]"), ["1 was received after the later 2"]);
        assert_eq!(findings_of("[1,3]"), ["3 was received but not published"]);
    }

    #[test]
    fn delivery_must_resume_after_a_fault() {
        let findings_with = |fault_seconds: u64| {
            let late_ns = 9 * SECOND_NS;
            let lines = format!("1-2 c1 publish 1 ok\n3-4 c2 receive - [1]\n{late_ns}-{} c1 publish 2 ok", late_ns + 1);
            let mut history = history(&lines);
            let until_ns = Some((1 + fault_seconds) * SECOND_NS);
            history.faults.push(Fault { name: "kill".to_owned(), value: Value::Nil, from_ns: SECOND_NS, until_ns });
            reasons(check(&history, &Options::default()).unwrap())
        };
        assert!(findings_with(5).is_empty());
        assert!(findings_with(3)[0].starts_with("delivery stopped: client 2 got nothing that client 1 published"));
    }

    #[test]
    fn only_a_fault_that_cuts_off_the_subscriber_renews_the_time() {
        let findings_with = |result: &str, fault_second: u64| {
            let cut_ns = 4 * SECOND_NS + 1;
            let late_ns = 9 * SECOND_NS;
            let mut history = history(&format!(
                "1-2 c1 publish 1 ok\n3-4 c2 receive - [1]\n{cut_ns}-{} c2 receive - {result}\n\
                 {late_ns}-{} c1 publish 2 ok",
                cut_ns + 1,
                late_ns + 1
            ));
            let from_ns = fault_second * SECOND_NS;
            let until_ns = Some(from_ns + SECOND_NS);
            history.faults.push(Fault { name: "kill".to_owned(), value: Value::Nil, from_ns, until_ns });
            reasons(check(&history, &Options::default()).unwrap())
        };
        assert!(findings_with("fail", 4).is_empty());
        assert_eq!(findings_with("[]", 4).len(), 1);
        assert_eq!(findings_with("fail", 6).len(), 1);
    }
}
