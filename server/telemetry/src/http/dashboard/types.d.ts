// The node's JSON, and the functions of the scripts that have no type annotations.

type Figure = number | null;

interface Workload {
  keys: Figure;
  used_bytes: Figure;
  budget_bytes: Figure;
  commands_per_second: Figure;
  hit_ratio: Figure;
  p99_us: Figure;
  clients: Figure;
}

interface ClusterNode extends Workload {
  held_keys?: number;
  no: number;
  id: string;
  client: string;
  zone: string;
  state: string;
  dashboard: string | null;
  leads: number;
  replicas: number;
  cpu_percent: Figure;
}

interface Link {
  from: number;
  to: number;
  state: 'up' | 'down' | 'unknown';
  rtt_us: Figure;
}

/** `/cluster.json` */
interface Cluster {
  indexes?: { name: string; database: number; documents: number; bytes: number; failures: number; backlog: number }[];
  me: number;
  health: { state: string; summary: string };
  totals: Workload & { nodes: number; nodes_reporting: number };
  nodes: ClusterNode[];
  links: Link[];
}

type Metric = 'commands_per_second' | 'p99_us' | 'hit_ratio' | 'used_bytes';

/** `/history.json` */
type ClusterHistory = Record<'hour' | 'day', { start_ms: number; step_ms: number } & Record<Metric, Figure[]>>;

/** `/events.json` */
interface ClusterEvents {
  now_ms: number;
  events: { time_ms: number; kind: string; severity: string; message: string }[];
}

interface ForecastPoint {
  memory_percent: number;
  lru_hits: number;
  auto_hits: number;
}

interface HitForecast {
  reads: number;
  hits: number;
  points: ForecastPoint[];
}

/** The part of `/status.json` that typed scripts read. */
interface Overview {
  cluster: { nodes: { id: string; version?: string }[]; hit_forecast?: HitForecast };
}

declare const NOTHING: string;
declare function $(id: string): HTMLElement;
declare function write(element: Element, text: string | number): void;
declare function element<K extends keyof HTMLElementTagNameMap>(name: K, ...children: (Node | string)[]): HTMLElementTagNameMap[K];
declare function shape(name: string, attributes: Record<string, string | number>, ...children: (Node | string)[]): SVGElement;
declare function each<T, E extends Element>(parent: Element, items: T[], create: () => E, show: (child: E, item: T) => void): void;
declare function table(table: HTMLElement, rows: string[][]): void;
declare function gauge(bar: Element, share?: number): void;
declare function number(value: Figure, digits?: number): string;
declare function rate(value: number): string;
declare function percent(share: Figure): string;
declare function duration(ns: number): string;
declare function bytes(count: number): string;
declare function plural(count: number, one: string, many?: string): string;
declare function age(seconds: number): string;
declare function ask<T>(path: string): Promise<T | null>;
declare function tokenHeaders(): Record<string, string>;
