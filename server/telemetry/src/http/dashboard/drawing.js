// How things get onto the page. What comes from the node is only ever text.

const $ = (id) => document.getElementById(id);

/** Changes a text only if it is another one: what somebody has selected, or is just read out, stays as it is. */
function write(element, text) {
  if (element.textContent !== String(text)) {
    element.textContent = text;
  }
}

/** Brings `parent` to as many children as there are items, and has each item shown by its child. */
function each(parent, items, create, show) {
  while (parent.children.length > items.length) {
    parent.lastElementChild.remove();
  }
  items.forEach((item, at) => {
    const child = parent.children[at] ?? parent.appendChild(create());
    show(child, item);
  });
}

function element(name, ...children) {
  const made = document.createElement(name);
  made.append(...children);
  return made;
}

function list(parent, texts) {
  each(parent, texts, () => element('li'), write);
}

/** Fills a table's body. A row is a list of texts; its first cell is its title. */
function table(table, rows) {
  const heads = [...table.tHead.rows[0].cells];
  const create = () => {
    const row = element('tr', ...heads.map((_, at) => element(at === 0 ? 'th' : 'td')));
    [...row.cells].forEach((cell, at) => (cell.className = heads[at].className));
    row.cells[0].scope = 'row';
    return row;
  };
  each(table.tBodies[0], rows, create, (row, texts) => texts.forEach((text, at) => write(row.cells[at], text)));
  table.hidden = rows.length === 0;
}

/** The next round number, for the top of the chart. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 10)));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((step) => step * power).find((round) => round >= value);
}

/** Draws the rates of the last five minutes, one for each second. */
function chart(rates) {
  const [svg, top, right] = [$('chart'), ceiling(Math.max(...rates, 0)), 299];
  const points = rates.map((rate, at) => `${right - rates.length + 1 + at} ${(100 - (rate / top) * 100).toFixed(2)}`);
  const line = points.length > 0 ? `M${points.join('L')}` : '';
  svg.querySelector('.line').setAttribute('d', line);
  svg.querySelector('.area').setAttribute('d', line && `${line}V100H${right - rates.length + 1}Z`);
  const label = `The last ${age(rates.length)}: ${number(Math.min(...rates))} to ${number(Math.max(...rates))}`;
  svg.setAttribute('aria-label', rates.length > 0 ? label : 'No data yet');
  write($('chart-top'), number(top));
  showPoint(rates);
}

/** Where the pointer is on the chart, from 0 to 1; null where it is elsewhere. */
let pointed = null;

/** Says what the rate was where the pointer is. */
function showPoint(rates) {
  const at = pointed === null ? -1 : rates.length - 1 - Math.round((1 - pointed) * 299);
  const mark = $('chart-point');
  mark.hidden = at < 0;
  if (at >= 0) {
    mark.style.left = `${pointed * 100}%`;
    mark.className = pointed > 0.5 ? 'late' : '';
    write(mark.firstElementChild, `${number(rates[at])}, ${age(rates.length - 1 - at)} ago`);
  }
}

/** Makes `bar` a gauge that is filled to this share, or nothing if there is none. */
function gauge(bar, share) {
  bar.className = Number.isFinite(share) ? 'gauge' : '';
  if (Number.isFinite(share)) {
    bar.firstElementChild ?? bar.append(element('span'));
    bar.firstElementChild.style.width = `${Math.min(share, 1) * 100}%`;
  }
}
