//! The kinds of trouble of a drill, and how each is brought about.

use super::servers::signal;
use super::{Drill, MIB};
use crate::load::pipelined;
use crate::operate::clients::{Clients, JOB_BYTES, QUEUE, Workload};
use clap::ValueEnum;
use cluster_harness::process::{Network, Value};
use rustix::process::Signal;
use std::io::Write;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

const SLOW_READERS: usize = 100;
const SUBSCRIBERS: u64 = 8;
/// How long a server is slow, and the seconds of that in which the others must be as quick as before.
const SLOW_SECONDS: Range<usize> = 10..18;
/// How long a surplus of clients lasts, and the seconds after it in which all must be as before.
const SURGE: Duration = Duration::from_secs(8);
const AFTER_SURGE_SECONDS: Range<usize> = 13..16;

/// It strikes a follower, unless its name says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, ValueEnum)]
pub enum Trouble {
    None,
    Pause,
    LongPause,
    Restart,
    Crash,
    CutOff,
    HangingDisk,
    StuckSubscribers,
    SlowReaders,
    LongReplies,
    LeaderPause,
    LeaderCrash,
    CpuQuota,
    LeaderCpuQuota,
    PacketLoss,
    LeaderPacketLoss,
    LeaderLongScript,
    LeaderOverload,
    LeaderReconnects,
    HeavySearch,
}

impl Trouble {
    pub(super) fn strikes_leader(self) -> bool {
        self.to_possible_value().is_some_and(|value| value.get_name().starts_with("leader"))
    }

    pub(super) fn needs_network(self) -> bool {
        matches!(self, Self::CutOff | Self::PacketLoss | Self::LeaderPacketLoss)
    }

    /// The seconds since the start in which latency must be as before, if there is such a promise.
    pub(super) fn settled_seconds(self) -> Option<Range<usize>> {
        match self {
            Self::None => Some(1..6),
            Self::CpuQuota | Self::LeaderCpuQuota | Self::PacketLoss | Self::LeaderPacketLoss | Self::HeavySearch => {
                Some(SLOW_SECONDS)
            }
            Self::LeaderOverload | Self::LeaderReconnects => Some(AFTER_SURGE_SECONDS),
            _ => None,
        }
    }
}

impl Drill<'_> {
    fn network(&self) -> io::Result<&Network> {
        self.network.ok_or_else(|| io::Error::other("this trouble needs network namespaces"))
    }

    pub(super) fn strike(&mut self, trouble: Trouble, number: usize, started: &mpsc::Sender<u32>) -> io::Result<()> {
        let (short, long, pid) = (self.options.time, 8 * self.options.time, self.servers.all()[number].1);
        match trouble {
            Trouble::None => thread::sleep(short),
            Trouble::Pause | Trouble::LongPause | Trouble::LeaderPause => {
                signal(pid, Signal::STOP)?;
                thread::sleep(if trouble == Trouble::LongPause { long } else { short });
                signal(pid, Signal::CONT)?;
            }
            Trouble::Restart | Trouble::Crash | Trouble::LeaderCrash => {
                self.servers.restart(number, trouble == Trouble::Restart, short)?;
                let _ = started.send(self.confine(number));
            }
            Trouble::CutOff => {
                let network = self.network()?;
                for other in (0..self.servers.all().len()).filter(|other| *other != number) {
                    network.cut(number, other);
                    network.cut(other, number);
                }
                thread::sleep(long);
                network.mend();
            }
            Trouble::CpuQuota | Trouble::LeaderCpuQuota => self.read_while_slow(number, || {
                signal(pid, Signal::STOP)?;
                thread::sleep(Duration::from_millis(60));
                signal(pid, Signal::CONT)?;
                thread::sleep(Duration::from_millis(40));
                Ok(())
            })?,
            Trouble::PacketLoss | Trouble::LeaderPacketLoss => {
                self.network()?.lose(number, 10);
                self.read_while_slow(number, || {
                    thread::sleep(Duration::from_millis(100));
                    Ok(())
                })?;
                self.network()?.mend();
            }
            Trouble::LeaderLongScript => self.run_long_script(number)?,
            Trouble::LeaderOverload | Trouble::LeaderReconnects => {
                if trouble == Trouble::LeaderOverload {
                    self.overload(number)?
                } else {
                    self.reconnect(number)
                }
                thread::sleep(Duration::from_secs(AFTER_SURGE_SECONDS.end as u64) - SURGE);
            }
            Trouble::HeavySearch => self.search_heavily(number)?,
            Trouble::HangingDisk => self.servers.hang_checkpoint(number, long)?,
            Trouble::StuckSubscribers => self.publish_unread(number, long)?,
            Trouble::SlowReaders | Trouble::LongReplies => {
                let mut readers = (0..SLOW_READERS).map(|_| self.connect(number)).collect::<io::Result<Vec<_>>>()?;
                let last = (MIB as usize / JOB_BYTES).to_string();
                for reader in &mut readers {
                    if trouble == Trouble::SlowReaders {
                        (0..2000).for_each(|key| reader.queue(&[b"GET", format!("key:{}", key % 100).as_bytes()]));
                        thread::sleep(long / SLOW_READERS as u32);
                    } else {
                        (0..20).for_each(|_| reader.queue(&[b"LRANGE", QUEUE.as_bytes(), b"0", last.as_bytes()]));
                    }
                    reader.flush()?;
                }
                thread::sleep(if trouble == Trouble::LongReplies { long } else { Duration::ZERO });
            }
        }
        Ok(())
    }

    /// Repeats `step` for as long as a server is slow. Meanwhile that has a reader, and so wants a read lease.
    fn read_while_slow(&self, number: usize, step: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let (mut reader, begun) = (self.connect(number)?, Instant::now());
        while begun.elapsed().as_secs() < SLOW_SECONDS.end as u64 {
            (1..=20).for_each(|key| reader.queue(&[b"GET", format!("key:{key}").as_bytes()]));
            reader.flush()?;
            step()?;
            (0..20).try_for_each(|_| reader.read().map(drop))?;
        }
        Ok(())
    }

    /// Stores a catalogue in a sixteenth of the memory. One client then sorts, groups and searches all of it without
    /// pause, and leaves a cursor open.
    fn search_heavily(&self, number: usize) -> io::Result<()> {
        const PRODUCT_BYTES: u64 = 400;
        let (mut client, begun) = (self.connect(number)?, Instant::now());
        pipelined(&mut client, self.options.mib * MIB / 16 / PRODUCT_BYTES, |client, product| {
            let about = String::from_iter((1..=40).map(|place| format!("w{} ", product * place % 5000)));
            let (key, brand) = (format!("product:{product}"), format!("b{}", product % 300));
            client.queue(&[b"HSET", key.as_bytes(), b"brand", brand.as_bytes(), b"about", about.as_bytes()]);
        })?;
        let mut send = |command: &str| match client.words(command)? {
            Value::Error(error) => Err(io::Error::other(format!("{command}: {error}"))),
            _ => Ok(()),
        };
        send("FT.CREATE catalogue PREFIX 1 product: SCHEMA brand TAG about TEXT")?;
        send("FT.AGGREGATE catalogue * LOAD * WITHCURSOR")?;
        while begun.elapsed().as_secs() < SLOW_SECONDS.end as u64 {
            send("FT.AGGREGATE catalogue * GROUPBY 1 @brand REDUCE COUNT 0")?;
            send("FT.SEARCH catalogue * SORTBY about")?;
            send("FT.SEARCH catalogue w1|w2|w300")?;
        }
        send("FT.DROPINDEX catalogue DD")
    }

    /// Runs a script that is usually quick, and once takes half a second.
    fn run_long_script(&self, number: usize) -> io::Result<()> {
        const SCRIPT: &[u8] = b"local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end
            redis.call('INCR', KEYS[1]) local due = now() + ARGV[1]
            while now() < due do cjson.decode(cjson.encode({due, 'text'})) end";
        let mut client = self.connect(number)?;
        for seconds in [&b"0"[..]; 100].into_iter().chain([&b"0.5"[..]]) {
            client.command(&[b"EVAL", SCRIPT, b"1", b"runs", seconds])?;
        }
        Ok(())
    }

    /// Adds 500 clients that send as fast as they are answered.
    fn overload(&self, number: usize) -> io::Result<()> {
        let (nodes, workload) = (vec![self.servers.all()[number].0], Workload::Stored(self.noise[..100].to_vec()));
        let _clients = Clients::start(nodes, 500, u32::MAX, 100, workload)?;
        thread::sleep(SURGE);
        Ok(())
    }

    /// Adds 400 clients that send a GET, give up after 50 ms, and connect again.
    fn reconnect(&self, number: usize) {
        let (address, begun, patience) = (self.servers.all()[number].0, Instant::now(), Duration::from_millis(50));
        while begun.elapsed() < SURGE {
            let mut streams =
                Vec::from_iter((0..400).map_while(|_| TcpStream::connect_timeout(&address, patience).ok()));
            streams.retain_mut(|stream| stream.write_all(b"GET key:1\r\n").is_ok());
            thread::sleep(patience);
        }
    }

    /// Sends 12 MB within `time` to each of some subscribers that do not read.
    fn publish_unread(&self, number: usize, time: Duration) -> io::Result<()> {
        const ROUNDS: u32 = 600;
        let (mut publisher, mut subscribers) = (self.connect(self.servers.leader()?)?, Vec::new());
        for channel in 0..SUBSCRIBERS {
            subscribers.push_mut(self.connect(number)?).words(&format!("SUBSCRIBE {channel}"))?;
        }
        (0..ROUNDS).try_for_each(|_| {
            thread::sleep(time / ROUNDS);
            pipelined(&mut publisher, SUBSCRIBERS, |client, channel| {
                client.queue(&[b"PUBLISH", channel.to_string().as_bytes(), &self.noise[..20_000]]);
            })
        })
    }
}
