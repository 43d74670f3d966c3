// The ring of slots: clockwise from the top, with a band for each node and an arc for each partition.

const SLOTS = 16_384;
/** Radii of the space for the bands, in a picture that is 200 wide. */
const RING = { outer: 99, inner: 40, bandMax: 17 };
/** The angle at the top that stays free for the numbers of the nodes. */
const RING_GAP = 0.36;
/** So many partitions can be told apart, and so many bands have room for a number. */
const PARTITIONS_APART = 64;
const BANDS_NUMBERED = 7;

function shape(name, attributes, ...children) {
  const made = document.createElementNS('http://www.w3.org/2000/svg', name);
  Object.entries(attributes).forEach(([attribute, value]) => made.setAttribute(attribute, value));
  made.append(...children);
  return made;
}

/** The outline of the part of a band from one slot up to another. */
function arc(inner, outer, from, to) {
  const angle = (slot) => RING_GAP / 2 + (slot / SLOTS) * (2 * Math.PI - RING_GAP);
  const point = (radius, slot) => `${(radius * Math.sin(angle(slot))).toFixed(2)} ${(-radius * Math.cos(angle(slot))).toFixed(2)}`;
  const long = angle(to) - angle(from) > Math.PI ? 1 : 0;
  const there = `M${point(outer, from)}A${outer} ${outer} 0 ${long} 1 ${point(outer, to)}`;
  return `${there}L${point(inner, to)}A${inner} ${inner} 0 ${long} 0 ${point(inner, from)}Z`;
}

/** The band of a node. `kinds` says of each partition: leads, holds, moves or none; and stuck, if it takes no writes. */
function band({ no, kinds, lost }, partitions, outer, width, isNumbered) {
  const outlines = new Map();
  for (let from = 0; from < kinds.length; ) {
    let to = from + 1;
    while (kinds.length > PARTITIONS_APART && kinds[to] === kinds[from]) {
      to += 1;
    }
    // Who leads has the full width, so that colours alone say nothing.
    const margin = width * (kinds[from].startsWith('leads') ? 0.08 : 0.32);
    const outline = arc(outer - width + margin, outer - margin, partitions[from].first_slot, partitions[to - 1].last_slot + 1);
    outlines.set(kinds[from], (outlines.get(kinds[from]) ?? '') + outline);
    from = to;
  }
  const paths = [...outlines].map(([kind, outline]) => shape('path', { class: kind, d: outline }));
  const label = isNumbered ? [shape('text', { y: width / 2 - outer }, no)] : [];
  return shape('g', { class: lost ? 'lost' : '', 'data-no': no }, shape('title', {}, `Node ${no}`), ...paths, ...label);
}

/** Draws the ring, unless it would be the same as it is. The first node is the outermost. */
function ring(svg, bands, partitions) {
  const drawn = JSON.stringify(bands);
  if (svg.dataset.drawn === drawn) {
    return;
  }
  svg.dataset.drawn = drawn;
  const width = Math.min(RING.bandMax, (RING.outer - RING.inner) / bands.length);
  const isNumbered = bands.length <= BANDS_NUMBERED;
  svg.setAttribute('class', partitions.length > PARTITIONS_APART || !isNumbered ? 'many' : '');
  svg.replaceChildren(
    ...bands.map((one, at) => band(one, partitions, RING.outer - at * width, width, isNumbered)),
    shape('text', { class: 'count', y: -6 }, number(partitions.length)),
    shape('text', { y: 11 }, partitions.length === 1 ? 'partition' : 'partitions'),
  );
}

/** Lets the band of one node stand out, or none. */
function pointAtBand(svg, no) {
  svg.querySelectorAll('g').forEach((one) => one.classList.toggle('faint', no !== undefined && one.dataset.no !== no));
}
