// Shows times in the browser's time zone, and makes charts interactive: values at the pointer, and
// zooming. Pages are complete without this script.
//
// A live update is localized before it is patched into the page, so nothing flickers. The block
// keeps these names apart from those of live.js.
'use strict';

{
  const DAY_S = 86400;
  /** All time zones differ from UTC by a multiple of this. */
  const QUARTER_S = 900;
  /** A shorter drag is a click, and an event this near is at the pointer. */
  const NEAR_PX = 8;
  const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const SHORT_DAY = new Intl.DateTimeFormat('en-US', { month: 'short', day: 'numeric' });
  const LONG_DAY = new Intl.DateTimeFormat('en-US', { dateStyle: 'full', timeZone: 'UTC' });

  /**
   * The step whose values are shown. `anchor` is the other end of a selection.
   * @typedef {{plot: HTMLElement, step: number, anchor?: number, hint: string}} Cursor
   * @type {Cursor | undefined}
   */
  let cursor;
  let pressedX = 0;

  /** @type {(tag: string, ...children: (Node | string)[]) => HTMLElement} */
  const create = (tag, ...children) => {
    const element = document.createElement(tag);
    element.append(...children);
    return element;
  };
  const band = Object.assign(create('div'), { className: 'chart-cursor' });
  const values = Object.assign(create('div'), { className: 'chart-values' });
  band.dataset.keep = values.dataset.keep = '';

  /** @type {(root: Element, selector: string) => HTMLElement[]} */
  const findAll = (root, selector) =>
    /** @type {HTMLElement[]} */ ([...root.querySelectorAll(selector)]);

  /**
   * Such as `2026-12-28 09:42:13`.
   * @param {Date} time
   */
  const formatLocal = (time) => {
    const shifted = new Date(time.getTime() - time.getTimezoneOffset() * 60000);
    return shifted.toISOString().slice(0, 19).replace('T', ' ');
  };

  /**
   * The offset from UTC in the hour that occurs twice when summer time ends, and else nothing.
   * @param {Date} time
   */
  const offsetIfAmbiguous = (time) => {
    const neighbors = [-3600000, 3600000].map((ms) => formatLocal(new Date(time.getTime() + ms)));
    return neighbors.includes(formatLocal(time)) ? ` ${time.toTimeString().slice(12, 17)}` : '';
  };

  /** @param {Element} root */
  const localize = (root) => {
    for (const element of findAll(root, 'time[datetime*="T"]')) {
      const time = new Date(element.getAttribute('datetime') ?? '');
      const clock = /\d\d:\d\d(:\d\d)?/.exec(element.textContent ?? '');
      if (!clock || Number.isNaN(time.getTime())) continue;
      const start = element.dataset.format === 'clock' ? 11 : 0;
      element.title = element.textContent ?? '';
      element.textContent =
        formatLocal(time).slice(start, clock[1] ? 19 : 16) + offsetIfAmbiguous(time);
    }
    for (const note of findAll(root, '.time-zone')) note.textContent = `Times are in ${ZONE}.`;
    for (const input of findAll(root, 'input[data-instant]')) {
      const time = new Date(input.dataset.instant ?? '');
      if (time.getTime()) input.setAttribute('value', formatLocal(time).slice(0, 16));
      const label = input.previousElementSibling;
      if (label) label.textContent = (label.textContent ?? '').replace(/\(.*\)/, `(${ZONE})`);
    }
    findAll(root, '.chart[data-from]').forEach(localizeAxis);
    findAll(root, '.plot').forEach(makeSlider);
  };

  /**
   * Puts the ticks at round local times.
   * @param {HTMLElement} chart
   */
  const localizeAxis = (chart) => {
    const fromS = Number(chart.dataset.from);
    const tickS = Number(chart.dataset.tick);
    const lengthS = Number(chart.dataset.step) * Number(chart.dataset.steps);
    const model = chart.querySelector('.ticks svg');
    if (!model) return;
    const ticks = [];
    for (let afterS = 0; afterS <= lengthS; afterS += tickS < QUARTER_S ? 60 : QUARTER_S / 3) {
      const atS = tickS < QUARTER_S ? fromS + afterS : Math.ceil((fromS + afterS) / 300) * 300;
      const time = new Date(atS * 1000);
      const localS = atS - time.getTimezoneOffset() * 60;
      if (localS % tickS !== 0) continue;
      const tick = /** @type {Element} */ (model.cloneNode(true));
      tick.setAttribute('x', `${(((atS - fromS) * 100) / lengthS).toFixed(2)}%`);
      const label = localS % DAY_S ? formatLocal(time).slice(11, 16) : SHORT_DAY.format(time);
      tick.lastElementChild?.replaceChildren(label);
      ticks.push(tick);
    }
    model.parentElement?.replaceChildren(...ticks);
    chart.querySelector('.zone')?.replaceChildren(ZONE);
  };

  /** @type {(plot: HTMLElement) => DOMStringMap} */
  const dataOf = (plot) => plot.parentElement?.dataset ?? {};

  /** @type {(plot: HTMLElement) => number} */
  const stepsOf = (plot) => Number(dataOf(plot).steps);

  /**
   * As a slider, a plot gets the arrow keys, and screen readers speak its values.
   * @param {HTMLElement} plot
   */
  const makeSlider = (plot) => {
    const label = plot.firstElementChild?.ariaLabel ?? '';
    const shown = cursor?.plot.ariaLabel === label ? cursor.plot : undefined;
    plot.tabIndex = 0;
    plot.role = 'slider';
    plot.ariaLabel = label;
    plot.ariaValueMax = String(stepsOf(plot) - 1);
    plot.ariaValueNow = shown?.ariaValueNow ?? plot.ariaValueMax;
    plot.ariaValueText = shown?.ariaValueText ?? null;
  };

  /**
   * A calendar day is the same in all time zones, and is kept as its midnight in UTC.
   * @type {(plot: HTMLElement, step: number) => Date}
   */
  const startOf = (plot, step) => {
    const data = dataOf(plot);
    if (data.day) return new Date(Date.parse(data.day) + step * DAY_S * 1000);
    return new Date((Number(data.from) + step * Number(data.step)) * 1000);
  };

  /** @type {(plot: HTMLElement, step: number) => string} */
  const describeTime = (plot, step) => {
    const start = startOf(plot, step);
    if (dataOf(plot).day) return LONG_DAY.format(start);
    const end = formatLocal(startOf(plot, step + 1)).slice(11, 16);
    return `${formatLocal(start).slice(0, 16)}${offsetIfAmbiguous(start)} to ${end}`;
  };

  /** @type {(plot: HTMLElement, step: number) => HTMLElement[]} */
  const describeStep = (plot, step) => {
    const lines = [create('b', describeTime(plot, step))];
    for (const reading of (dataOf(plot).readings ?? '').split(';')) {
      const [name, ...texts] = reading.split('|');
      const text = texts[step];
      if (text) lines.push(create('div', `${name} `, create('b', text)));
    }
    const reach = Math.max(0.5, (NEAR_PX * stepsOf(plot)) / plot.clientWidth);
    for (const event of findAll(plot, '.event')) {
      const position = (Number.parseFloat(event.getAttribute('x') ?? '') * stepsOf(plot)) / 100;
      if (Math.abs(position - step - 0.5) <= reach)
        lines.push(create('small', `▼ ${event.textContent}`));
    }
    return lines;
  };

  /** @param {Cursor | undefined} next */
  const showCursor = (next) => {
    cursor = next?.plot.isConnected ? next : undefined;
    if (!cursor) {
      band.remove();
      values.remove();
      return;
    }
    cursor.step = Math.max(0, Math.min(cursor.step, stepsOf(cursor.plot) - 1));
    const { plot, step, anchor = step, hint } = cursor;
    const lines = describeStep(plot, step);
    const spoken = lines.map((line) => line.textContent).join(', ');
    if (plot.ariaValueText !== spoken) plot.ariaValueText = spoken;
    plot.ariaValueNow = String(step);
    if (hint && dataOf(plot).zoom) lines.push(create('small', hint));
    values.replaceChildren(...lines);
    if (values.parentElement !== plot) plot.append(band, values);
    const stepPx = plot.clientWidth / stepsOf(plot);
    band.style.left = `${Math.min(step, anchor) * stepPx}px`;
    band.style.width = `${(Math.abs(step - anchor) + 1) * stepPx}px`;
    const isLeft = step >= stepsOf(plot) / 2;
    const left = isLeft
      ? step * stepPx - NEAR_PX - values.offsetWidth
      : (step + 1) * stepPx + NEAR_PX;
    values.style.left = `${Math.max(0, Math.min(left, plot.clientWidth - values.offsetWidth))}px`;
  };

  /** @param {Cursor} selection */
  const zoom = ({ plot, step, anchor = step }) => {
    const data = dataOf(plot);
    if (!data.zoom) return;
    const url = new URL(data.zoom, location.href);
    const bounds = { from: Math.min(step, anchor), until: Math.max(step, anchor) + 1 };
    for (const [name, bound] of Object.entries(bounds)) {
      const time = startOf(plot, bound).toISOString();
      url.searchParams.set(name, data.day ? time.slice(0, 10) : `${time.slice(0, 16)}Z`);
    }
    location.assign(url);
  };

  /** @type {(event: Event) => HTMLElement | null} */
  const plotOf = ({ target }) => (target instanceof Element ? target.closest('.plot') : null);

  /**
   * A finger that moves reads values, so only a mouse or a pen selects.
   * @param {PointerEvent} event
   */
  const followPointer = (event) => {
    const plot = plotOf(event);
    if (!plot) return showCursor(undefined);
    const { left, width } = plot.getBoundingClientRect();
    const step = Math.floor(((event.clientX - left) / width) * stepsOf(plot));
    const isTouch = event.pointerType === 'touch';
    let anchor = event.buttons ? cursor?.anchor : undefined;
    if (event.type === 'pointerdown' && event.button === 0 && !isTouch && dataOf(plot).zoom) {
      anchor = Math.max(0, step);
      pressedX = event.clientX;
      plot.setPointerCapture(event.pointerId);
    }
    showCursor({ plot, step, anchor, hint: isTouch ? '' : 'Drag to zoom in.' });
  };

  /** @param {KeyboardEvent} event */
  const followKey = (event) => {
    if (event.key === 'Escape') return showCursor(undefined);
    const plot = plotOf(event);
    if (!plot || event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key === 'Enter' && cursor) return zoom(cursor);
    /** @type {Record<string, number>} */
    const moves = {
      ArrowLeft: -1,
      ArrowRight: 1,
      PageDown: -10,
      PageUp: 10,
      Home: -Infinity,
      End: Infinity,
    };
    const move = moves[event.key];
    if (!move) return;
    event.preventDefault();
    moveByKey(plot, move, event.shiftKey);
  };

  /** @type {(plot: HTMLElement, move: number, isSelecting: boolean) => void} */
  const moveByKey = (plot, move, isSelecting) => {
    const step = Number(plot.ariaValueNow);
    const anchor = isSelecting ? (cursor?.anchor ?? step) : undefined;
    showCursor({
      plot,
      step: step + move,
      anchor,
      hint: 'Arrows move, Shift selects, Enter zooms in.',
    });
  };

  /**
   * Sends typed times as instants, because the node would read them in its own time zone.
   * @param {FormDataEvent} event
   */
  const sendInstants = ({ target, formData }) => {
    for (const input of findAll(/** @type {Element} */ (target), 'input[data-instant]')) {
      const { name, value } = /** @type {HTMLInputElement} */ (input);
      const time = new Date(value);
      if (time.getTime()) formData.set(name, `${time.toISOString().slice(0, 16)}Z`);
    }
  };

  document.addEventListener('pointerdown', followPointer);
  document.addEventListener('pointermove', followPointer);
  document.addEventListener('pointerup', (event) => {
    if (cursor?.anchor !== undefined && Math.abs(event.clientX - pressedX) > NEAR_PX) zoom(cursor);
  });
  document.addEventListener('keydown', followKey);
  document.addEventListener('focusin', (event) => {
    const plot = plotOf(event);
    if (plot && plot !== cursor?.plot) moveByKey(plot, 0, false);
  });
  document.addEventListener('focusout', (event) => {
    if (plotOf(event) === cursor?.plot) showCursor(undefined);
  });
  document.addEventListener('formdata', sendInstants, true);
  document.addEventListener('live:parsed', (event) =>
    localize(/** @type {CustomEvent} */ (event).detail),
  );
  document.addEventListener('live:patched', () => showCursor(cursor));
  localize(document.body);
}
