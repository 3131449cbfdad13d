//! Writes a timeline in the Trace Event Format (Google, 2016), which <https://ui.perfetto.dev> and
//! `chrome://tracing` open.
//!
//! Each lane becomes a process, with metadata events (`M`) for its name and sort order. Spans
//! become complete events (`X`), marks become instant events (`i`), and the commit rate becomes a
//! counter (`C`). Times are in microseconds since the start of the timeline. The spans of one
//! thread must nest, so overlapping spans use separate threads.

use serde_json::{Value, json};

use super::layout::rows;
use super::model::Timeline;
use crate::timestamp::Timestamp;

/// Maximum number of samples of the commit rate. It is high because trace viewers can zoom.
const MAX_RATE_BUCKETS: u32 = 20_000;
/// Thread id for a lane's marks and process lifecycle spans.
const MAIN_THREAD: usize = 1;

/// Returns `timeline` as a JSON document in the Trace Event Format.
pub(super) fn trace(timeline: &Timeline) -> String {
    let mut events = Vec::new();
    // The ids are synthetic, because a lane spans several real processes, one per restart.
    for (pid, (lane, track)) in (1..).zip(&timeline.tracks) {
        events.extend(lane_events(timeline, pid, &lane.name(), track));
    }
    let (_, rates) = timeline.rates(MAX_RATE_BUCKETS);
    for (at, rate) in rates {
        events.push(json!({
            "ph": "C", "name": "commits/s", "pid": 1, "tid": 0, "ts": micros(timeline.begin, at),
            "args": {"commits/s": rate},
        }));
    }
    json!({
        "displayTimeUnit": "ms",
        "otherData": {"title": timeline.title},
        "traceEvents": events,
    })
    .to_string()
}

/// Returns the events that show one lane as the process `pid` with this `name`.
fn lane_events(timeline: &Timeline, pid: u32, name: &str, track: &super::Track) -> Vec<Value> {
    let mut events = Vec::new();
    events.push(meta("process_name", pid, 0, json!({"name": name})));
    let order = json!({"sort_index": pid});
    events.push(meta("process_sort_index", pid, 0, order));
    let lifecycle = json!({"name": "process"});
    events.push(meta("thread_name", pid, MAIN_THREAD, lifecycle));
    let (lifecycle, reported) = rows(track, timeline.end);
    let reported = (MAIN_THREAD + 1..).zip(reported);
    for (tid, row) in std::iter::once((MAIN_THREAD, lifecycle)).chain(reported) {
        if tid > MAIN_THREAD {
            events.push(meta("thread_name", pid, tid, json!({"name": "operations"})));
        }
        events.extend(row.iter().map(|span| {
            let end = span.end.unwrap_or(timeline.end);
            json!({
                "ph": "X", "name": span.name, "cat": span.kind.name(), "pid": pid, "tid": tid,
                "ts": micros(timeline.begin, span.begin), "dur": micros(span.begin, end),
                "args": span.details,
            })
        }));
    }
    events.extend(track.marks.iter().map(|mark| {
        json!({
            "ph": "i", "s": "p", "name": mark.name, "cat": mark.kind.name(), "pid": pid,
            "tid": MAIN_THREAD, "ts": micros(timeline.begin, mark.begin), "args": mark.details,
        })
    }));
    events
}

/// Returns the time from `begin` until `end` in the format's unit, microseconds.
fn micros(begin: Timestamp, end: Timestamp) -> f64 {
    end.since(begin).as_nanos() as f64 / 1e3
}

/// Returns a metadata event, which sets a property of a process or a thread.
fn meta(name: &str, pid: u32, tid: usize, args: Value) -> Value {
    json!({"ph": "M", "name": name, "pid": pid, "tid": tid, "args": args})
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::example;
    use super::*;

    #[test]
    fn spans_of_one_thread_do_not_overlap() {
        let trace: Value = serde_json::from_str(&trace(&example())).unwrap();
        let spans = trace["traceEvents"].as_array().unwrap().iter();
        let spans: Vec<_> = spans.filter(|event| event["ph"] == "X").collect();
        assert_eq!(spans.len(), 7);
        for (index, one) in spans.iter().enumerate() {
            for other in &spans[index + 1..] {
                let is_same = one["pid"] == other["pid"] && one["tid"] == other["tid"];
                let [from, other_from] = [one, other].map(|span| span["ts"].as_f64().unwrap());
                let [to, other_to] =
                    [one, other].map(|b| b["ts"].as_f64().unwrap() + b["dur"].as_f64().unwrap());
                let is_disjoint = to <= other_from + 0.01 || other_to <= from + 0.01;
                assert!(!is_same || is_disjoint, "{one} {other}");
            }
        }
    }
}
