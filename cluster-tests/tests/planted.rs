//! Bugs that are planted on purpose must be found: a test that cannot fail proves nothing.
#![allow(clippy::print_stdout)]

use cluster_tests::simulation::planted::{self, COMMON, RARE, Row};
use larder_base::planted::Bug;
use parking_lot::Mutex;
use std::time::Instant;

/// Searches for each bug from seed 0 on, one bug on each core.
fn find(rows: &[Row]) {
    let (rows, errors) = (Mutex::new(rows.iter()), Mutex::new(Vec::new()));
    let next = || rows.lock().next();
    let search = || {
        while let Some((bug, ..)) = next() {
            let begun = Instant::now();
            match planted::find(*bug, 0, None).map(|found| found.expect("there is no deadline")) {
                Ok((seed, violation)) => {
                    let (name, seconds) = (bug.name(), begun.elapsed().as_secs_f64());
                    println!(
                        "{name:>32}: seed {seed}, {seconds:.1} s; {:.120}",
                        violation.to_string().replace('\n', " ")
                    );
                }
                Err(reason) => errors.lock().push(reason),
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(search))));
    let errors = errors.into_inner();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn every_bug_has_a_search() {
    for bug in Bug::ALL {
        let focus = planted::focus(*bug).unwrap_or_else(|| panic!("{bug:?} has no row"));
        assert_eq!(focus.chosen().obstacle(), None, "{bug:?}");
    }
}

#[test]
fn planted_bugs_are_found() {
    find(COMMON);
}

#[test]
fn rare_planted_bugs_are_found() {
    find(RARE);
}
