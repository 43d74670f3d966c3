//! Nodes on several machines, which are network namespaces (`hosts.sh`), and the tools that reach them.

use super::guide::{has_tools, run_apart};
use std::path::Path;

fn run(name: &str, commands: &str) {
    if has_tools(&["openssl", "redis-cli", "nsenter"]) {
        run_apart("hosts.sh", &[], name, commands);
    }
}

/// The `sh` blocks of a page, each on the machines that its first line names. A comment after a command is its output.
fn script(page: &str) -> String {
    let mut script = String::new();
    for block in page.split("```sh\n").skip(1) {
        let (place, commands) = block.split_once("```").unwrap().0.split_once('\n').unwrap();
        let checked = commands.lines().map(|line| match line.split_once(" # ") {
            Some((command, output)) => format!("prints {output} {command}\n"),
            None => format!("{line}\n"),
        });
        let commands: String = checked.collect();
        for host in place.strip_prefix("# on ").unwrap().split([',', ' ']).filter(|word| word.contains('.')) {
            script += &format!("on {host} <<'END'\n{commands}END\n");
        }
    }
    script
}

#[test]
fn the_tutorial_works_on_three_machines() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/tutorial-machines.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (before, end) = page.split_once("## Stop the cluster").unwrap();
    let check = r#"on 10.0.0.3 <<'END'
        members "10.0.0.1:6379 10.0.0.2:6379 10.0.0.3:6379" -h 10.0.0.1
        for key in {a..z}; do prints OK redis-cli -c -p 7379 SET $key 1; done
        export REDISCLI_AUTH=wrong
        refused WRONGPASS larder status 10.0.0.2
        larder status -h 10.0.0.2 -p 6379 -a "$(cat password)"
        larder status -u "redis://:$(cat password)@10.0.0.2"
END
"#;
    run("the tutorial", &[&script(before), check, &script(end)].concat());
}

#[test]
fn nodes_find_ports_and_addresses_and_keep_loopback_to_themselves() {
    let commands = r#"
export LARDER_CLUSTER_SECRET=a-secret-of-the-test
on 10.0.0.1 <<'END'
    larder serve --bind 0.0.0.0 --port 7000 --peer-port 9999 --protected-mode no --partitions 2 >larder.log 2>&1 &
    members 172.16.0.1:7000 7000
END
on 10.0.0.2 <<'END'
    refused "would advertise the loopback address" larder serve --join 10.0.0.1:7000
    larder serve --bind 127.0.0.1 10.0.0.2 --join 10.0.0.1:7000 >larder.log 2>&1 &
    members "10.0.0.1:7000 10.0.0.2:6379"
END
on 10.0.0.1 <<'END'
    refused "advertises the loopback address" larder serve --port 7001 --join 7000
END
# The seed is in protected mode. Later the machine gets another address.
on 10.0.0.3 <<'END'
    larder serve --bind 0.0.0.0 --join 10.0.0.2 >larder.log 2>&1 &
    members "10.0.0.1:7000 10.0.0.2:6379 10.0.0.3:6379"
    kill -KILL $!
    wait $! || true
    ip addr flush dev eth0
    ip addr add 10.0.0.9/24 dev eth0
    larder serve --bind 0.0.0.0 >>larder.log 2>&1 &
    members "10.0.0.1:7000 10.0.0.2:6379 10.0.0.9:6379"
    # After a reboot, another interface is up before the one that leads to the cluster.
    kill -KILL $!
    wait $! || true
    ip addr flush dev eth0
    ip link add eth1 type veth peer name nowhere
    ip addr add 172.17.0.1/24 dev eth1
    ip link set nowhere up
    ip link set eth1 up
    ip route add default via 172.17.0.254
    larder serve --bind 0.0.0.0 >rebooted.log 2>&1 &
    until grep -qs waiting rebooted.log; do sleep 0.05; done
    ip addr add 10.0.0.9/24 dev eth0
    members "10.0.0.1:7000 10.0.0.2:6379 10.0.0.9:6379"
END
"#;
    run("ports and addresses", commands);
}

#[test]
fn a_wrong_secret_stops_only_its_own_node() {
    let commands = r#"
export LARDER_CLUSTER_SECRET=a-secret-of-the-test
export serve="larder serve --protected-mode no --partitions 2 --join 10.0.0.1 10.0.0.2 10.0.0.3"
on 10.0.0.3 <<'END'
    $serve --data-dir unbound >unbound.log 2>&1 &
    waits "need --bind 0.0.0.0"
    kill -KILL $!
    wait $! || true
    LARDER_CLUSTER_SECRET=another-secret-of-the-test $serve --bind 0.0.0.0 >larder.log 2>&1 &
    waits "to be admitted"
END
on 10.0.0.1 <<'END'
    $serve --bind 0.0.0.0 >larder.log 2>&1 &
    waits "another cluster secret"
END
on 10.0.0.2 <<'END'
    $serve --bind 0.0.0.0 >larder.log 2>&1 &
END
on 10.0.0.3 <<'END'
    until grep -qs "cannot be joined: the peer has another cluster secret" larder.log; do sleep 0.05; done
    while [ -n "$(ss -Hltn)" ]; do sleep 0.05; done
    $serve --bind 0.0.0.0 >corrected.log 2>&1 &
    members "10.0.0.1:6379 10.0.0.2:6379 10.0.0.3:6379"
END
"#;
    run("a wrong secret", commands);
}

/// The command of a node that joins by the name `cache.test`.
const BY_NAME: &str = r#"
export LARDER_CLUSTER_SECRET=a-secret-of-the-test
export serve="larder serve --bind 0.0.0.0 --protected-mode no --partitions 2 --join cache.test"
export all="10.0.0.1:6379 10.0.0.2:6379 10.0.0.3:6379"
"#;

#[test]
fn one_name_for_all_nodes_makes_one_cluster_as_it_gets_their_addresses() {
    let commands = r#"
name cache.test 10.0.0.2
on 10.0.0.2 <<'END'
    $serve >larder.log 2>&1 &
    waits "has found 1"
END
name cache.test 10.0.0.2 10.0.0.3
on 10.0.0.3 <<'END'
    $serve >larder.log 2>&1 &
END
until grep -qs "has found 2" 10.0.0.[23]/larder.log; do sleep 0.1; done
name cache.test 10.0.0.2 10.0.0.3 10.0.0.1 fd00::1
on 10.0.0.1 <<'END'
    $serve >larder.log 2>&1 &
    for n in 1 2 3; do members "$all" -h 10.0.0.$n; done
    prints OK redis-cli SET kept yes
    kill -KILL $!
    wait $! || true
    rm -r larder-data-6379
    $serve >>larder.log 2>&1 &
    members "$all"
    prints yes redis-cli GET kept
END
"#;
    run("one name for all", &[BY_NAME, commands].concat());
}

#[test]
fn the_name_of_one_node_for_all_makes_one_cluster() {
    let commands = r#"
name cache.test 10.0.0.2
for n in 1 2 3; do on 10.0.0.$n <<<'$serve >larder.log 2>&1 &'; done
on 10.0.0.3 <<<'members "$all"'
"#;
    run("the name of one for all", &[BY_NAME, commands].concat());
}

#[test]
fn nodes_join_and_link_despite_a_slow_resolver_and_a_silent_address() {
    let commands = r#"
# No machine has 10.0.0.9. Every lookup waits three seconds for it before the file of hosts is read.
printf 'nameserver 10.0.0.9
options timeout:3 attempts:1
' >resolv.conf
echo 'hosts: dns files' >nsswitch.conf
for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
for n in 1 2; do on 10.0.0.$n <<<'ip neigh add 10.0.0.9 lladdr 02:00:00:00:00:09 dev eth0'; done
name cache.test 10.0.0.9 10.0.0.1
printf '%s second.test
' 10.0.0.9 10.0.0.2 >>hosts
on 10.0.0.1 <<<'${serve% --join*} >larder.log 2>&1 &'
on 10.0.0.2 <<'END'
    $serve --advertise-peer second.test:16379 >larder.log 2>&1 &
    members "10.0.0.1:6379 10.0.0.2:6379"
END
"#;
    run("a slow resolver", &[BY_NAME, commands].concat());
}

#[test]
fn a_development_cluster_takes_settings_and_revives_a_node() {
    let commands = r#"on 10.0.0.2 <<'END'
    refused maxmemory larder dev --maxmemory much
    touch dev.log
    larder dev --port 7000 --partitions 2 --maxmemory 64mb --save 60 1 --dir data >dev.log 2>&1 &
    until grep -q Ctrl-C dev.log; do kill -0 $!; sleep 0.05; done
    # No node is too new to be asked, and the password of another server does no harm.
    REDISCLI_AUTH=other larder plan drain 7002 -p 7000 >plan.log
    refused "" grep "does not answer" plan.log
    prints "60 1" bash -c "redis-cli -p 7002 CONFIG GET save | tail -n 1"
    prints 67108864 bash -c "redis-cli -p 7001 CONFIG GET maxmemory | tail -n 1"
    prints OK redis-cli -p 7000 SET greeting hello
    eval "$(grep '^  kill' dev.log)"
    until grep -q "port 7002 starts again" dev.log; do sleep 0.05; done
    members "127.0.0.1:7000 127.0.0.1:7001 127.0.0.1:7002" 7002
    prints hello redis-cli -p 7002 GET greeting
    kill $!
    wait $!
    refused "refused" larder health 7002
END
"#;
    run("larder dev", commands);
}
