// The chart of the hit ratio that other amounts of memory would bring.

const forecastLines = { lru: shape('path', { class: 'line' }), auto: shape('path', { class: 'line auto' }) };
const forecastLevels = styled('levels', element('div'));
const forecastSizes = styled('times', element('div'));
const forecastPicture = shape(
  'svg',
  { role: 'img', preserveAspectRatio: 'none', viewBox: '50 0 250 100', 'aria-labelledby': 'forecast-text' },
  forecastLines.lru,
  forecastLines.auto,
);
$('forecast-text').before(styled('chart', element('div', forecastLevels, styled('plot', element('div', forecastPicture)), forecastSizes)));

/** @param {HitForecast | undefined} forecast */
function showForecast(forecast) {
  $('forecast').hidden = !forecast;
  if (!forecast) {
    return;
  }
  const { reads, hits, points } = forecast;
  const ratios = points.flatMap((point) => [point.lru_hits / reads, point.auto_hits / reads]);
  const bottom = Math.min(0.9, Math.floor(Math.min(...ratios) * 10) / 10);
  const top = Math.max(bottom + 0.1, Math.ceil(Math.max(...ratios) * 10) / 10);
  const sentences = /** @type {const} */ (['lru', 'auto']).map((policy) => {
    const ratio = (/** @type {ForecastPoint} */ point) => point[`${policy}_hits`] / reads;
    const corners = points.map((point) => `${point.memory_percent} ${((top - ratio(point)) / (top - bottom)) * 100}`);
    forecastLines[policy].setAttribute('d', `M${corners.join('L')}`);
    const [half, now, twice] = points.filter((point) => [50, 100, 200].includes(point.memory_percent)).map(ratio).map(percent);
    return `allkeys-${policy} (${policy === 'auto' ? 'dashed' : 'solid'}): ${now}, ${half} with half the memory, ${twice} with twice as much.`;
  });
  each(forecastLevels, [top, (top + bottom) / 2, bottom].map(percent), () => element('span'), write);
  each(forecastSizes, ['0.5 ×', 'now', '1.5 ×', '2 ×', '2.5 ×', '3 ×'], () => element('span'), write);
  write($('forecast-text'), [`Recent reads: ${percent(hits / reads)} hits.`, ...sentences].join(' '));
}
