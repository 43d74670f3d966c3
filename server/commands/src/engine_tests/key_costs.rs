//! Tests of [`larder_engine::exec::key_costs`].

use crate::string::get::GET;
use larder_engine::bus::request::HotKeysOptions;
use larder_engine::exec::key_costs::*;
use larder_protocol::{Args, slot_of};
use std::time::Instant;

fn count(hot: &HotKeys, key: &str, reply_bytes: usize) {
    let text = format!("GET{key}");
    let args = [(0, 3), (3, text.len() as u32)];
    hot.count(&GET, Args::new(text.as_bytes(), &args), Instant::now(), reply_bytes);
}

#[test]
fn the_keys_that_cost_most_come_first_however_many_there_are() {
    let hot = HotKeys::default();
    assert!(hot.report().is_none() && !hot.stop());
    hot.start(HotKeysOptions { traffic: true, count: 2, ratio: 1, ..HotKeysOptions::default() });
    for number in 0..3 * KEYS_MAX {
        count(&hot, &format!("cold{number}"), 5);
        count(&hot, ["hot", "warm"][usize::from(number % 3 == 0)], 1000);
    }
    assert!(hot.stop() && !hot.stop() && !hot.is_counting());
    let report = hot.report().unwrap();
    assert!(!report.active && report.keys.len() == KEYS_REPORTED);
    let top: Vec<&[u8]> = report.top(|cost| cost.bytes).into_iter().map(|(key, _)| key).collect();
    assert_eq!(top, [&b"hot"[..], b"warm"]);
    let mut both = report.clone();
    both.add(report.clone());
    assert_eq!(both.top(|cost| cost.bytes)[0].1, 2 * report.top(|cost| cost.bytes)[0].1);
    hot.reset();
    assert!(hot.report().is_none());
}

#[test]
fn samples_are_about_as_many_as_asked_for_and_only_of_chosen_slots() {
    let hot = HotKeys::default();
    hot.start(HotKeysOptions {
        traffic: true,
        count: 10,
        ratio: 10,
        slots: vec![slot_of(b"k")],
        ..HotKeysOptions::default()
    });
    (0..5000).for_each(|_| count(&hot, "k", 100));
    count(&hot, "other", 100);
    let [all, chosen, sampled] = hot.report().unwrap().costs.map(|cost| cost.bytes);
    assert!(all > chosen && (chosen / 12..chosen / 8).contains(&sampled), "{chosen} {sampled}");
}
