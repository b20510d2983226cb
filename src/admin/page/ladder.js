// Draws a call's trace entries as a ladder diagram: the caller on the left, the members in the
// middle, and the callees on the right.

import { duration, faint, h, localTime } from './dom.js'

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
 * @param {Entry} entry
 * @param {string} text
 */
const note = (entry, text) => h('div', { class: 'rung' }, clock(entry), h('p', { class: 'note' }, `${entry.member} ${text}`))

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
 */
function legRows(entry, end) {
  const legs = end.legs.map((leg, at) => {
    const [direction, title] = describeLeg(leg, end)
    return { direction, row: h('div', { class: 'rung inferred' }, arrow(entry, at ? 'callee' : 'caller', direction, title, leg.remote)) }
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
  return remote ? h('div', { class: 'rung inferred' }, arrow({ member: owner }, side, 'none', `dialog ${state}`, remote)) : []
})

/** @param {End} end */
function describeEnd({ method, reason, ended_by }) {
  if (method) return `rejected the ${method}: ${reason}`
  return reason ? `ended the call: ${reason}, ended by ${ended_by}` : 'ended the call'
}

/**
 * @param {Entry[]} entries In time order.
 * @param {string | undefined} callId The Call-ID of the first leg, which is drawn on the left.
 * @param {ActiveLegs | null} active The call, unless it has ended.
 */
export function ladder(entries, callId, active) {
  const messages = entries.flatMap(one => one.message ?? [])
  const callerId = callId ?? messages[0]?.call_id
  const rows = entries.flatMap(entry => {
    const { message, step, end } = entry
    if (message) return messageRow(entry, message, message.call_id === callerId ? 'caller' : 'callee')
    if (end) return [...messages.length ? [] : legRows(entry, end), note(entry, describeEnd(end))]
    const text = step && describeStep(step)
    return text ? note(entry, text) : []
  })
  if (active && !messages.length) rows.push(...dialogRows(active))
  if (!rows.length) return []
  const head = h('div', { class: 'rung head' }, ['Caller', 'callring', 'Callee'].map(name => h('b', {}, name)))
  return [rows.length > ROWS_MAX ? faint(`Only the latest ${ROWS_MAX} of ${rows.length} rows are shown.`) : null,
    h('div', { id: 'ladder' }, head, rows.slice(-ROWS_MAX))]
}
