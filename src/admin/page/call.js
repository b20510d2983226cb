// The details of one call or rejected request: its outcome or its current state, its audio quality
// and its ladder.

import { SILENCE_MS, ask, get, getReasons, nullOn } from './api.js'
import { badge, duration, faint, h, localTime, missingMembers, number, prose, span } from './dom.js'
import { ladder } from './ladder.js'
import { finalEntry, outcome } from './outcomes.js'
import { qualityTable } from './quality.js'

/** @typedef {import('./api.js').End} End */
/** @typedef {import('./api.js').Reasons} Reasons */
/** @typedef {import('./api.js').Trace} Trace */
/** @typedef {Record<string, import('./dom.js').Content>} Facts */
/**
 * @typedef {object} ActiveCall The response of /v1/calls/KEY.
 * @property {string} call_id
 * @property {string} from
 * @property {string} to
 * @property {string} state
 * @property {number} age_s
 * @property {string} owner
 * @property {number} epoch
 * @property {string[]} dialogs
 * @property {{ member: string, version: number }[]} copies
 * @property {{ leg: string, state: string, member: string, url: string }[]} [streams]
 * @property {import('./api.js').LegQuality[]} [quality]
 * @property {string} app_state
 * @property {{ left_ms: number }[]} timers
 * @property {{ name: string }[]} tasks
 */

/**
 * The token that may not read SIP messages. The node logs each refusal, so it is tried only once.
 * @type {string | null}
 */
let readOnlyToken = null

const isReadOnly = () => readOnlyToken === sessionStorage.token

/**
 * Fetches a call's entries, with its SIP messages if the token allows that.
 * @param {string} key
 * @returns {Promise<Trace>}
 */
async function getTrace(key) {
  const trace = isReadOnly() ? null : await get('trace', { key }).catch(nullOn(403))
  if (!trace) readOnlyToken = sessionStorage.token
  return trace ?? get('why', { key })
}

/**
 * @param {ActiveCall} call
 * @returns {Facts}
 */
const activeFacts = call => ({
  From: call.from, To: call.to, State: badge(call.state), Age: span(call.age_s), 'Call-ID': call.call_id,
  Streams: call.streams?.map(one => `${one.leg}: ${one.state} at ${one.member} ${one.url}`).join('\n'),
  Owner: `${call.owner}, epoch ${call.epoch}`, Copies: call.copies.map(one => `${one.member} has version ${one.version}`).join('\n')
})

/**
 * @param {ActiveCall} call
 * @returns {Facts}
 */
const internalFacts = call => ({
  Legs: call.dialogs.join('\n'), Application: call.app_state,
  Timers: call.timers.map(one => `in ${number(one.left_ms / 1000)} s`).join(', '), Tasks: call.tasks.map(one => one.name).join(', ')
})

/**
 * @param {{ at_us: number, member: string, end: End }} entry
 * @param {Reasons} reasons
 * @returns {Facts}
 */
const endedFacts = ({ at_us, member, end }, reasons) => ({
  Reason: outcome(end, reasons), 'Ended by': end.ended_by, From: end.parties[0], To: end.parties[1],
  Time: `${localTime(at_us)} on ${member}${end.method ? '' : `, after ${duration(end.duration_ms)}`}`,
  Legs: end.legs.filter(leg => leg.remote !== '0.0.0.0:0').map(leg => `${leg.remote}, ${leg.status ? `status ${leg.status}` : 'no final status'}`).join('\n'),
  'Call-ID': end.call_id, Application: end.app, Takeovers: end.takeovers
})

/** @param {Facts} facts */
const factList = facts => h('dl', {}, Object.entries(facts).flatMap(([name, fact]) => fact ? [h('dt', {}, name), h('dd', {}, fact)] : []))

/**
 * Explains why the ladder has no SIP messages, and how to get them.
 * @param {string} key
 * @param {End | undefined} end
 */
function howToTrace(key, end) {
  const inferred = end ? 'The dashed lines follow from the timeline. ' : ''
  if (isReadOnly()) {
    return `${inferred}A read-only token cannot fetch SIP messages, because they contain credentials. If this was traced, sign in with a full token to see them.`
  }
  // The caller chooses the From URI, and the operator may paste this command into a shell.
  const user = end?.parties[0].match(/^\w+:([\w+][\w+.-]{0,63})[@;]/)?.[1] ?? 'NUMBER'
  const live = end ? `\`callring trace --from ${user} --follow\` and repeat the attempt` : `\`callring trace ${key} --follow\``
  return `${inferred}No SIP messages were recorded. To record them, run ${live}, or select calls in advance with \`[trace]\` in the configuration.`
}

/**
 * Returns a button that saves a call's SIP messages. A plain link could not send the token.
 * @param {string} key
 */
function pcapButton(key) {
  const button = h('button', { id: 'pcap', type: 'button' }, 'Download as pcap')
  button.addEventListener('click', async () => {
    try {
      const response = await ask(`trace?${new URLSearchParams({ key, format: 'pcap' })}`, AbortSignal.timeout(SILENCE_MS))
      const link = document.createElement('a')
      link.href = URL.createObjectURL(await response.blob())
      link.download = `${key}.pcap`
      link.click()
      setTimeout(() => URL.revokeObjectURL(link.href), SILENCE_MS)
    } catch (error) {
      button.textContent = `The download failed: ${error}`
    }
  })
  return button
}

/** @param {{ key?: string }} query */
export async function callDetail({ key }) {
  if (!key) return []
  const [trace, reasons] = await Promise.all([getTrace(key), getReasons()])
  const entries = trace.calls.flatMap(one => one.entries), last = finalEntry(entries)
  const errors = trace.calls.flatMap(one => one.errors ?? [])
  // A rejected request may belong to a call that is still active.
  /** @type {ActiveCall | null} */
  const active = last && !last.end.method ? null : await get(`calls/${encodeURIComponent(key)}`).catch(nullOn(404))
  const ended = active ? undefined : last
  const title = h('h2', {}, ended?.end.method ? `Rejected ${ended.end.method} ` : 'Call ', h('code', {}, key))
  if (!active && !entries.length && !errors.length) {
    return [title, faint('No member has a record of this call any more. Search the log for its key.'), missingMembers(trace.unreachable)]
  }
  const facts = active ? activeFacts(active) : ended ? endedFacts(ended, reasons) : {}
  const internals = active && h('details', { id: 'internals' }, h('summary', {}, 'Dialogs and application state'), factList(internalFacts(active)))
  const hasMessages = entries.some(one => one.message)
  const hint = hasMessages ? 'Click a message to read it.' : howToTrace(key, ended?.end)
  const errorCount = errors.length ? badge('down', `${errors.length}; see the ladder`) : null
  const callId = active?.call_id || ended?.end.call_id
  const quality = qualityTable(active?.quality ?? ended?.end.quality)
  return [title, quality, h('div', { class: 'facts' }, factList({ ...facts, Errors: errorCount })), h('div', { class: 'flow' }, ladder(entries, errors, callId, active), faint(prose(hint)),
    hasMessages ? pcapButton(key) : null,
    trace.more ? faint('The trace is too large, so its oldest messages are missing.') : null, missingMembers(trace.unreachable)), internals]
}
