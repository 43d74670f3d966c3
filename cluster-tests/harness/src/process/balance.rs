//! Judges from the status of each node whether rebalancing has ended.

use serde_json::Value as Json;

/// Checks that the nodes agree on the placement, and that no replica, key or leadership is left to move.
pub(super) fn check(statuses: &[Json]) -> Result<(), String> {
    let placement = |status: &Json| -> Vec<String> {
        list(&status["partitions"]).iter().map(|row| format!("{} of {}", row["leader"], row["copies"])).collect()
    };
    for status in statuses {
        let node = &status["me"];
        if status["ready"] != true {
            return Err(format!("node {node} is not ready: {}", status["reason"]));
        }
        if !list(&status["moves"]).is_empty() || !status["migration_percent"].is_null() {
            return Err(format!("replicas or keys move: {}, {}", status["moves"], status["migration_percent"]));
        }
        if status["spreads_soon"] == true {
            return Err("the only partition is about to split".to_owned());
        }
        if list(&status["nodes"]).iter().filter(|node| node["connected"] == true).count() < statuses.len() {
            return Err(format!("node {node} lacks a link"));
        }
        if list(&status["partitions"]).iter().any(|partition| partition["served"] != true) {
            return Err(format!("a partition is not served: {:?}", placement(status)));
        }
        if placement(status) != placement(&statuses[0]) {
            return Err(format!("the nodes disagree: {:?} and {:?}", placement(status), placement(&statuses[0])));
        }
        if !leaders_have_their_shares(status) {
            return Err(format!("leaderships are uneven: {:?}", placement(status)));
        }
    }
    Ok(())
}

/// A node's share is what it would lead if the replicas of each partition took turns. It may be off by less than the
/// largest partition, or by less than two if their sizes differ, since leaders are then chosen by a local search.
fn leaders_have_their_shares(status: &Json) -> bool {
    let slot = |slot: &Json| slot.as_f64().unwrap_or_default();
    let slots = |partition: &Json| slot(&partition["last_slot"]) + 1.0 - slot(&partition["first_slot"]);
    let partitions: Vec<&Json> = list(&status["partitions"]).iter().filter(|row| slots(row) > 0.0).collect();
    let largest = partitions.iter().map(|row| slots(row)).fold(0.0, f64::max);
    let are_equal = partitions.iter().all(|row| largest - slots(row) <= 1.0);
    let has_share = |node: &Json| {
        let excess = |partition: &&Json| {
            let replicas = list(&partition["copies"]);
            let share = f64::from(replicas.contains(&node["no"])) / replicas.len() as f64;
            let size = if are_equal { 1.0 } else { slots(partition) / largest / 2.0 };
            size * (f64::from(partition["leader"] == node["no"]) - share)
        };
        partitions.iter().map(excess).sum::<f64>().abs() < 0.999
    };
    // In single-partition mode, one node leads all keys.
    status["together"] == true || list(&status["nodes"]).iter().all(has_share)
}

fn list(value: &Json) -> &[Json] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(leaders: &[u32]) -> Json {
        let partition =
            |leader| json!({"first_slot": 0, "last_slot": 99, "leader": leader, "copies": [1, 2, 3], "served": true});
        let nodes = [1, 2, 3].map(|no| json!({"no": no, "connected": true}));
        json!({"ready": true, "moves": [], "nodes": nodes, "partitions": Vec::from_iter(leaders.iter().map(partition))})
    }

    #[test]
    fn a_cluster_is_balanced_once_nothing_is_left_to_move() {
        for leaders in [&[2][..], &[1, 2, 3, 3], &[1, 1, 2, 2, 3, 3]] {
            assert_eq!(check(&[status(leaders), status(leaders)]), Ok(()));
        }
        assert!(check(&[status(&[1, 1, 1, 2, 2, 3])]).unwrap_err().contains("uneven"));
        assert!(check(&[status(&[1, 2, 3]), status(&[2, 1, 3])]).unwrap_err().contains("disagree"));
        let mut moving = status(&[1, 2, 3]);
        moving["moves"] = json!([{"partition": 0}]);
        assert!(check(&[moving]).unwrap_err().contains("move"));
    }
}
