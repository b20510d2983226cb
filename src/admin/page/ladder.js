// Draws a call's trace entries as a ladder diagram: the caller on the left, the members in the
// middle, and the callees on the right.

import { duration, faint, h, localTime } from './dom.js'

/** @typedef {import('./api.js').CallError} CallError */
/** @typedef {import('./api.js').CallEvent} CallEvent */
/** @typedef {import('./api.js').End} End */
/** @typedef {import('./api.js').Entry} Entry */
/** @typedef {import('./api.js').Leg} Leg */
/** @typedef {import('./api.js').Message} Message */
/** @typedef {import('./api.js').Step} Step */
/** @typedef {'caller' | 'callee'} Side */
/** @typedef {'sent' | 'received' | 'none'} Direction */
/** @typedef {{ member: string, at_us?: number }} Origin The member and the time of a row; no time means now. */
/** @typedef {{ owner: string, dialogs: string[] }} ActiveLegs */

const ROWS_MAX = 500
/** A shorter wait for another member is routine. `callring why` omits it too. */
const ROUTINE_US = 100000
/** With these reasons, the callee sent its leg's status. Otherwise callring may have derived it. */
const CALLEE_RESPONDED = ['busy', 'declined', 'rejected', 'peer_auth_failed']

/**
 * Returns what a member did, or null for a routine step.
 * @param {Step} step
 */
function describeStep(step) {
  switch (step.step) {
    case 'born': return `began the call (application ${step.app})`
    case 'stood': return step.after_us < ROUTINE_US ? null : `waited ${duration(step.after_us / 1000)} for the duplicate INVITE check`
    case 'released':
      if (!step.copies.length) return `released ${step.what} without a replica`
      return step.held_us < ROUTINE_US ? null : `delayed ${step.what} by ${duration(step.held_us / 1000)} for replication to ${step.copies.join(' and ')}`
    case 'dropped': return `discarded ${step.what}, because the call had a new owner`
    case 'took_over':
      if (step.stored) return 'restored the call from a store'
      return step.silent ? `took the call over from ${step.silent}, which had stopped responding` : 'received the call in a handover'
    case 'missed': return `timed out waiting for the ${step.what === 'ACK' ? 'ACK' : 'session refresh'} from ${step.remote}`
    case 'stream': return step.text
    case 'redial':
      if (step.stage === 'started') return `lost the leg to ${step.server}, and started redial ${step.number}`
      return step.server ? `connected redial ${step.number} to ${step.server}` : `redial ${step.number} ${step.stage}`
    case 'reason': return `received a Reason header from ${step.remote}: ${step.text}`
    case 'yielded': return 'passed the call to its new owner'
    case 'told_to_hang_up': return 'received a hangup command'
    case 'flow_lost': return "detected the loss of an endpoint's connection"
    default: return JSON.stringify(step)
  }
}

/**
 * Returns what an event of the timeline was, unless it is a SIP message.
 * @param {CallEvent} event
 */
function describeEvent(event) {
  switch (event.kind) {
    case 'routed': return `matched route ${event.route}`
    case 'skipped': return `did not dial ${event.target}, because peer ${event.peer} is down or at a limit`
    case 'transfer': return `${event.method} transfer by ${event.by} to ${event.to}: ${event.status}`
    case 'engine_lost': return `${event.is_draining ? 'began to move the audio from the draining' : 'lost the audio at the'} media engine ${event.engine}`
    case 'prompt': return `played ${event.name ?? 'spoken text'}`
    case 'webhook': return `sent ${event.event} to the application, which took ${duration(event.took_ms)}: ${event.commands.join(', ') || 'no command'}`
    default: return null
  }
}

/**
 * Returns the SIP message that an event of the timeline stands for, with its remote party.
 * @param {CallEvent} event
 * @returns {[Side, Direction, string, string] | null}
 */
function messageOfEvent(event) {
  const side = 'is_outgoing' in event && event.is_outgoing ? 'callee' : 'caller'
  switch (event.kind) {
    case 'dialled': return ['callee', 'sent', 'INVITE', event.peer ? `${event.target} (${event.peer})` : event.target]
    case 'response':
      return ['callee', event.status ? 'received' : 'none', event.status ? `${event.status} (INVITE)` : 'no final response', event.remote ?? 'the callee']
    case 'answered': return ['caller', 'sent', '200 (INVITE)', 'the caller']
    case 'hold': return [side, 'received', event.is_held ? 'hold' : 'resume', `the ${side}`]
    case 'hung_up': return [side, 'received', 'BYE', `the ${side}`]
    default: return null
  }
}

/**
 * Returns the message that ended a leg. If none is known, it returns how the leg ended.
 * @param {Leg} leg
 * @param {End} end
 * @returns {[Direction, string]}
 */
function describeLeg({ status, why }, { reason, method = 'INVITE' }) {
  switch (why) {
    case 'the peer hung up': return ['received', 'BYE']
    case 'hung up': return ['sent', 'BYE']
    case 'cancelled': return ['received', 'CANCEL']
    case 'refused': return ['sent', `${status} (${method})`]
    case 'the peer lost it': return ['none', 'dialog lost']
    case 'rejected':
      if (status === 487) return ['sent', 'CANCEL']
      if (status === 0 || status === 408) return ['none', 'no final response, or 408']
      return CALLEE_RESPONDED.includes(reason ?? '') ? ['received', `${status} (INVITE)`] : ['none', `failed with ${status}`]
    default: return ['none', why]
  }
}

/** @param {Origin} origin */
const clock = ({ at_us }) => h('time', {}, at_us === undefined ? 'now' : `${localTime(at_us).slice(11)}.${String(Math.floor(at_us / 1000) % 1000).padStart(3, '0')}`)

/**
 * @param {Origin} entry
 * @param {Side} side
 * @param {Direction} direction
 * @param {string} title
 * @param {string} remote
 * @param {string} [transport]
 */
function arrow(entry, side, direction, title, remote, transport) {
  const tone = /^(40[17]|487) /.test(title) ? '' : /^[456]\d\d /.test(title) ? 'bad' : /^2\d\d /.test(title) ? 'good' : ''
  const preposition = { sent: 'to ', received: 'from ', none: '' }[direction]
  const address = h('small', {}, h('span', {}, preposition, transport && `${transport} `), remote)
  return [clock(entry), h('div', { class: `arrow ${side} ${direction} ${tone}` }, h('b', {}, title), address), h('span', { class: 'member' }, entry.member)]
}

/**
 * @param {Origin} origin
 * @param {string} text
 */
const note = (origin, text, tone = '') => h('div', { class: 'rung' }, clock(origin), h('p', { class: `note ${tone}` }, `${origin.member} ${text}`))

/**
 * Draws a message that was not recorded, but follows from the timeline.
 * @param {Origin} origin
 * @param {[Side, Direction, string, string]} message
 */
const inferredRow = (origin, message) => h('div', { class: 'rung inferred' }, arrow(origin, ...message))

/** @param {CallError} error */
const errorRow = error => note(error, `reported${error.count > 1 ? ` ${error.count} times` : ''} that ${error.text}`, 'bad')

/**
 * Draws the caller's INVITE, if the first event shows that there was one.
 * @param {Entry[]} entries
 */
function inviteRow(entries) {
  const first = entries.find(one => one.event)
  const kind = first?.event?.kind === 'webhook' ? first.event.event : first?.event?.kind
  if (!first || !['routed', 'answered', 'incoming'].includes(kind ?? '')) return []

  const last = entries.find(one => one.end && !one.end.method)
  const at_us = Math.min(first.at_us, last?.end ? last.at_us - 1000 * last.end.duration_ms : Infinity)
  const row = inferredRow({ member: first.member, at_us }, ['caller', 'received', 'INVITE', last?.end?.legs[0]?.remote ?? 'the caller'])
  return [{ at_us, row }]
}

/**
 * @param {Entry} entry
 * @param {Message} message
 * @param {Side} side
 */
function messageRow(entry, { sent, title, transport, remote, sip }, side) {
  const text = 'text' in sip ? sip.text : new TextDecoder().decode(Uint8Array.from(atob(sip.base64), one => one.charCodeAt(0)))
  return h('details', { id: `message-${entry.member}-${entry.boot}-${entry.serial}` },
    h('summary', { class: 'rung' }, arrow(entry, side, sent ? 'sent' : 'received', title, remote, transport)),
    h('pre', {}, text.replaceAll('\r\n', '\n').trimEnd()))
}

/**
 * Draws how each leg ended, the cause before its consequence.
 * @param {Entry} entry
 * @param {End} end
 * @param {CallEvent[]} events Those that are drawn already.
 */
function legRows(entry, end, events) {
  /** @param {Leg} leg */
  const isDrawn = leg => events.some(event => event.kind === 'response'
    ? leg.why === 'rejected' && event.remote === leg.remote && event.status === leg.status && leg.status !== 487
    : event.kind === 'hung_up' && leg.why === 'the peer hung up')
  const legs = end.legs.flatMap((leg, at) => {
    if (isDrawn(leg) || leg.remote === '0.0.0.0:0') return []
    const [direction, title] = describeLeg(leg, end)
    return { direction, row: inferredRow(entry, [at ? 'callee' : 'caller', direction, title, leg.remote]) }
  })
  return legs.sort((a, b) => Number(a.direction === 'sent') - Number(b.direction === 'sent')).map(one => one.row)
}

/**
 * Draws the state of each leg of an active call.
 * @param {ActiveLegs} call
 */
const dialogRows = ({ owner, dialogs }) => dialogs.flatMap(dialog => {
  const [, direction, state, remote] = dialog.match(/^(\w+), (\w+);.*?; target \S* at ([^\s;]+)/) ?? []
  const side = direction === 'incoming' ? 'caller' : 'callee'
  return remote ? inferredRow({ member: owner }, [side, 'none', `dialog ${state}`, remote]) : []
})

/** @param {End} end */
function describeEnd({ method, reason, ended_by }) {
  if (method) return `rejected the ${method}: ${reason}`
  return reason ? `ended the call: ${reason}, ended by ${ended_by}` : 'ended the call'
}

/**
 * @param {Entry[]} entries In time order.
 * @param {CallError[]} errors
 * @param {string | undefined} callId The Call-ID of the first leg, which is drawn on the left.
 * @param {ActiveLegs | null} active The call, unless it has ended.
 */
export function ladder(entries, errors, callId, active) {
  const messages = entries.flatMap(one => one.message ?? [])
  const callerId = callId ?? messages[0]?.call_id
  const events = entries.flatMap(one => one.event ?? [])
  /** @param {Entry} entry */
  function rowsOf(entry) {
    const { message, step, event, end } = entry
    if (message) return [messageRow(entry, message, message.call_id === callerId ? 'caller' : 'callee')]
    if (end) return [...messages.length ? [] : legRows(entry, end, events), note(entry, describeEnd(end))]
    const inferred = event && !messages.length && messageOfEvent(event)
    if (inferred) return [inferredRow(entry, inferred)]
    const text = step ? describeStep(step) : event && describeEvent(event)
    return text ? [note(entry, text)] : []
  }

  const rows = [
    ...messages.length ? [] : inviteRow(entries),
    ...entries.flatMap(entry => rowsOf(entry).map(row => ({ at_us: entry.at_us, row }))),
    ...errors.map(error => ({ at_us: error.at_us, row: errorRow(error) }))
  ].sort((a, b) => a.at_us - b.at_us).map(one => one.row)
  if (active && !messages.length) rows.push(...dialogRows(active))
  if (!rows.length) return []
  const head = h('div', { class: 'rung head' }, ['Caller', 'callring', 'Callee'].map(name => h('b', {}, name)))
  return [rows.length > ROWS_MAX ? faint(`Only the latest ${ROWS_MAX} of ${rows.length} rows are shown.`) : null,
    h('div', { id: 'ladder' }, head, rows.slice(-ROWS_MAX))]
}
