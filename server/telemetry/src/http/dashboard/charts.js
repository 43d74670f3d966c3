// Line charts of a figure over time.

/** @typedef {{ startMs: number, stepMs: number, values: Figure[] }} Series A null value is a gap. */
/** @typedef {{ text: (value: number) => string, top: (highest: number) => number }} Scale */

/**
 * The next number that is round, and whose half is, too.
 * @param {number} value
 * @returns {number}
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return [2, 3, 4, 6, 8, 10].map((step) => step * power).find((round) => round >= value) ?? value;
}

/** @type {Record<Metric, Scale>} */
const SCALES = {
  commands_per_second: { text: rate, top: roundUp },
  p99_us: { text: (us) => duration(us * 1000), top: roundUp },
  hit_ratio: { text: percent, top: () => 1 },
  used_bytes: { text: bytes, top: (highest) => 2 ** Math.ceil(Math.log2(Math.max(highest, 1024))) },
};

/**
 * The time of day, in the browser's time zone.
 * @param {number} ms
 * @param {boolean} withSeconds
 * @returns {string}
 */
function clock(ms, withSeconds) {
  return new Date(ms).toLocaleTimeString('en-GB', { timeStyle: withSeconds ? 'medium' : 'short' });
}

/**
 * The outlines of the line and of the area below it, in a picture that is 100 high and one wide for each value.
 * @param {Figure[]} values
 * @param {number} top
 * @returns {{ line: string, area: string }}
 */
function outlines(values, top) {
  let [line, area, first, run] = ['', '', 0, ''];
  [...values, null].forEach((value, at) => {
    if (value !== null) {
      first = run === '' ? at : first;
      run += `${run === '' ? 'M' : 'L'}${at} ${(100 - (value / top) * 100).toFixed(2)}`;
    } else if (run !== '') {
      // `h0` makes a dot of a value between two gaps.
      line += `${run}h0`;
      area += `${run}V100H${first}Z`;
      run = '';
    }
  });
  return { line, area };
}

class Chart {
  /** @type {Series} */
  #series = { startMs: 0, stepMs: 1, values: [] };
  /** Where the pointer is, from 0 to 1. @type {number | null} */
  #pointed = null;
  #scale;
  #line = shape('path', { class: 'line' });
  #area = shape('path', { class: 'area' });
  #svg = shape('svg', { role: 'img', preserveAspectRatio: 'none' }, this.#area, this.#line);
  #levels = styled('levels', element('div'));
  #times = styled('times', element('div'));
  #empty = styled('empty', element('p', 'No data in this period'));
  #label = element('span');
  #cursor = styled('cursor', element('div', this.#label));

  /**
   * @param {HTMLElement} parent
   * @param {Scale} scale
   */
  constructor(parent, scale) {
    this.#scale = scale;
    const plot = styled('plot', element('div', this.#svg, this.#empty, this.#cursor));
    parent.append(styled('chart', element('div', this.#levels, plot, this.#times)));
    plot.addEventListener('pointermove', (event) => {
      const { left, width } = plot.getBoundingClientRect();
      this.#point(Math.min(1, Math.max(0, (event.clientX - left) / width)));
    });
    plot.addEventListener('pointerleave', () => this.#point(null));
    this.#point(null);
  }

  /** @param {Series} series */
  show(series) {
    this.#series = series;
    const [{ text, top: topOf }, { startMs, stepMs, values }] = [this.#scale, series];
    const known = values.filter((value) => value !== null);
    const top = topOf(Math.max(0, ...known));
    const { line, area } = outlines(values, top);
    const last = Math.max(values.length - 1, 1);
    this.#svg.setAttribute('viewBox', `0 0 ${last} 100`);
    this.#line.setAttribute('d', line);
    this.#area.setAttribute('d', area);
    const range = known.length > 0 ? `From ${text(Math.min(...known))} to ${text(Math.max(...known))}` : 'No data';
    this.#svg.setAttribute('aria-label', range);
    this.#empty.hidden = known.length > 0;
    each(this.#levels, known.length > 0 ? [text(top), text(top / 2), '0'] : [], () => element('span'), write);
    const shares = stepMs < 60_000 ? [0, 0.2, 0.4, 0.6, 0.8, 1] : [0, 0.25, 0.5, 0.75, 1];
    const times = shares.map((share) => clock(startMs + (share * last + 1) * stepMs, false));
    each(this.#times, times, () => element('span'), write);
    this.#point(this.#pointed);
  }

  /** @param {number | null} share */
  #point(share) {
    const { startMs, stepMs, values } = this.#series;
    this.#pointed = share;
    this.#cursor.hidden = share === null || values.length < 2;
    if (share !== null) {
      const at = Math.round(share * (values.length - 1));
      const value = values[at] ?? null;
      this.#cursor.style.left = `${(at / (values.length - 1)) * 100}%`;
      this.#cursor.classList.toggle('late', share > 0.5);
      const time = clock(startMs + (at + 1) * stepMs, stepMs < 60_000);
      write(this.#label, `${value === null ? 'No data' : this.#scale.text(value)} at ${time}`);
    }
  }
}
