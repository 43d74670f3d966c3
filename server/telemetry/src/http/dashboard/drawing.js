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

/** Makes `bar` a gauge that is filled to this share, or nothing if there is none. */
function gauge(bar, share) {
  bar.className = Number.isFinite(share) ? 'gauge' : '';
  if (Number.isFinite(share)) {
    bar.firstElementChild ?? bar.append(element('span'));
    bar.firstElementChild.style.width = `${Math.min(share, 1) * 100}%`;
  }
}
