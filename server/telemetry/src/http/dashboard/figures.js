'use strict';
// What the figures mean: rates from counters, percentiles from times, and all of them in words.

const WINDOW_MS = 10_000;
const NOTHING = '–';

/** The difference between two overviews of one node. Without an earlier one it covers the time since the node's start. */
function span(latest, earlier) {
  const seconds = earlier ? (latest.now_ms - earlier.now_ms) / 1000 : latest.uptime_seconds;
  const before = new Map(earlier?.commands.map((command) => [command.name, command]));
  const commands = latest.commands.map((command) => {
    const then = before.get(command.name);
    const counted = new Map(then?.times);
    const times = command.times.map(([ns, calls]) => [ns, Math.max(0, calls - (counted.get(ns) ?? 0))]);
    return { name: command.name, calls: command.calls - (then?.calls ?? 0), times };
  });
  const grown = (name) => latest.counters[name] - (earlier?.counters[name] ?? 0);
  return {
    seconds,
    commands,
    grown,
    perSecond: (name) => (seconds > 0 ? grown(name) / seconds : 0),
    hitRatio: () => grown('hits') / (grown('hits') + grown('misses')),
  };
}

/** Whether `latest` counts on from `earlier`: the node may have started anew, or CONFIG RESETSTAT may have been sent. */
function continues(latest, earlier) {
  const counters = Object.keys(latest.counters);
  return latest.run === earlier.run && counters.every((name) => latest.counters[name] >= earlier.counters[name]);
}

/** The time in nanoseconds that this share of the calls of some commands did not exceed; NaN if there were none. */
function percentile(commands, share) {
  const sums = new Map();
  for (const [ns, calls] of commands.flatMap((command) => command.times)) {
    sums.set(ns, (sums.get(ns) ?? 0) + calls);
  }
  let left = share * [...sums.values()].reduce((sum, calls) => sum + calls, 0);
  if (left === 0) {
    return NaN;
  }
  for (const [ns, calls] of [...sums].sort(([one], [other]) => one - other)) {
    left -= calls;
    if (left <= 0) {
      return ns;
    }
  }
  return NaN;
}

function number(value, digits = 0) {
  return Number.isFinite(value) ? value.toLocaleString('en', { maximumFractionDigits: digits }) : NOTHING;
}

/** A rate: small ones need a decimal. */
function rate(value) {
  return number(value, value < 10 ? 1 : 0);
}

function percent(share) {
  return Number.isFinite(share) ? `${number(share * 100, 1)} %` : NOTHING;
}

/** A value in the largest unit of which there is at least one. */
function scaled(value, units) {
  const [size, unit] = units.find(([size]) => value >= size) ?? units.at(-1);
  return `${number(value / size, value / size < 10 ? 1 : 0)} ${unit}`;
}

function duration(ns) {
  return Number.isFinite(ns) ? scaled(ns, [[1e9, 's'], [1e6, 'ms'], [1e3, 'µs'], [1, 'ns']]) : NOTHING;
}

function bytes(count) {
  return scaled(count, [[2 ** 40, 'TiB'], [2 ** 30, 'GiB'], [2 ** 20, 'MiB'], [2 ** 10, 'KiB'], [1, 'bytes']]);
}

function plural(count, one, many = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : many}`;
}

function age(seconds) {
  const days = Math.floor(seconds / 86_400);
  if (days > 0) {
    return plural(days, 'day');
  }
  const [size, unit] = [[3600, 'h'], [60, 'min'], [1, 's']].find(([size]) => seconds >= size) ?? [1, 's'];
  return `${Math.floor(seconds / size)} ${unit}`;
}
