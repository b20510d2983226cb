// Builds the page's elements. Callers choose much of the text, so a string always becomes a text node.

/** @typedef {Node | string | number | null | undefined} Child */
/** @typedef {Child | Child[]} Content */

// Control characters are invisible, and those for bidirectional text could reorder a number.
const CONTROLS = /(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu

/** @param {string} text */
const escapeControls = text => text.replace(CONTROLS, one => `\\u{${one.charCodeAt(0).toString(16)}}`)

/**
 * Creates an HTML or SVG element.
 * @param {string} tag
 * @param {Record<string, string | number | boolean>} attributes
 * @param {Content[]} children
 * @returns {Element}
 */
export function h(tag, attributes, ...children) {
  const node = /^(svg|g|path|polyline|rect|text|title)$/.test(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag)
  for (const name in attributes) node.setAttribute(name, String(attributes[name]))
  node.append(...children.flat().map(child => child instanceof Node ? child : escapeControls(String(child ?? ''))))
  return node
}

/** @param {Content} text */
export const faint = text => h('p', { class: 'faint' }, text)

/**
 * Returns the CSS class for a state.
 * @param {string} state
 */
export const mood = state => /^(ok|alive|up|back|confirmed|reachable)$/.test(state) ? 'good' : /^(critical|down|dead)$/.test(state) ? 'bad' : 'warn'

/**
 * @param {string} state
 * @param {string} text
 */
export const badge = (state, text = state) => h('span', { class: mood(state) }, text)

/** @param {number | null | undefined} value */
export const number = value => typeof value === 'number' && Number.isFinite(value)
  ? value.toLocaleString('en', { maximumFractionDigits: value < 10 ? 1 : 0 }) : '–'

/** @param {number} s A duration in seconds. */
export const span = s => s < 120 ? `${s} s` : s < 7200 ? `${Math.floor(s / 60)} min` : `${Math.floor(s / 3600)} h`

/** @param {number} ms A duration in milliseconds. */
export const duration = ms => ms < 1000 ? `${number(ms)} ms`
  : ms < 120000 ? `${number(ms / 1000)} s` : `${Math.floor(ms / 60000)} min ${Math.floor(ms / 1000) % 60} s`

/**
 * Formats microseconds since 1970 as `2026-12-27 09:14:02`, in the browser's time zone.
 * @param {number} us
 */
export const localTime = us => new Date(us / 1000).toLocaleString('sv')

/**
 * Links to the Calls panel.
 * @param {Content} text
 * @param {Record<string, string>} query
 */
export const link = (text, query) => h('a', { href: `#calls?${new URLSearchParams(query)}` }, text)

/**
 * Shows the parts of a sentence that are in backticks as code.
 * @param {string} text
 */
export const prose = text => text.split(/`([^`]+)`/).map((part, at) => at % 2 ? h('code', {}, part) : part)

/**
 * Names the members whose data is missing from a response.
 * @param {string[]} names
 */
export const missingMembers = names => names.length ? faint(`No data from ${names.join(', ')}.`) : null

/**
 * @template Row
 * @param {Row[]} rows
 * @param {string} none The text that replaces an empty table.
 * @param {Record<string, (row: Row) => Content>} columns The cell of each heading.
 */
export function table(rows, none, columns) {
  if (!rows.length) return faint(none)
  const head = h('tr', {}, Object.keys(columns).map(name => h('th', { scope: 'col' }, name)))
  return h('table', {}, head, rows.map(row =>
    h('tr', {}, Object.entries(columns).map(([name, cell]) => h('td', { 'data-column': name }, cell(row))))))
}
