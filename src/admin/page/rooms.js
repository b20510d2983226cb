// The table of conference rooms, and the participants of some of them.

import { get, nullOn } from './api.js'
import { badge, faint, h, link, missingMembers, number, span, table } from './dom.js'

/** @typedef {{ call: string, leg: string, muted: boolean, hold: boolean, bot: boolean, coach: { call: string, leg: string } | null }} Participant */
/**
 * @typedef {object} Room
 * @property {string} app
 * @property {string} name
 * @property {string} member
 * @property {number} age_s
 * @property {number} size
 * @property {boolean} started
 * @property {boolean} recorded
 * @property {boolean} [recording_paused]
 * @property {Participant[]} [participants]
 */
/** @typedef {{ conferences: Room[], unreachable: string[] }} Rooms */

// The participants of each room cost a request to every member.
const DETAILED_MAX = 5
/** The participants whose parties are requested in one refresh. */
const LOOKUPS_MAX = 10

/**
 * The From and To of the listed participants' calls, by key.
 * @type {Map<string, string>}
 */
let partiesByCall = new Map()

/** @param {Room[]} rooms */
async function lookUpParties(rooms) {
  const keys = new Set(rooms.flatMap(room => room.participants ?? []).map(one => one.call))
  partiesByCall = new Map([...partiesByCall].filter(([key]) => keys.has(key)))
  const missing = [...keys].filter(key => !partiesByCall.has(key)).slice(0, LOOKUPS_MAX)
  await Promise.all(missing.map(async key => {
    const call = await get(`calls/${key}`).catch(nullOn(404))
    if (call) partiesByCall.set(key, `${call.from} → ${call.to}`)
  }))
}

/** @param {Room} room */
function recordingState({ recorded, recording_paused, started }) {
  if (!recorded) return h('span', { class: 'faint' }, 'off')
  if (recording_paused) return badge('', 'paused')
  return started ? badge('ok', 'recording') : badge('', 'from the start')
}

/** @param {Participant} participant */
function participantState({ muted, hold, bot }) {
  return [muted && 'muted', hold && 'on hold', bot && 'with a bot'].filter(Boolean).join(', ')
}

/** @param {Room} room */
const participantList = room => h('div', { class: 'participants' },
  h('h3', {}, `${room.name} (${room.app})`),
  table(room.participants ?? [], 'No participants.', {
    Call: ({ call }) => link(partiesByCall.get(call) ?? call, { key: call }),
    Leg: ({ leg }) => leg,
    State: participantState,
    Coaches: ({ coach }) => coach && link(`${coach.leg} of ${coach.call.slice(0, 8)}`, { key: coach.call })
  }))

/** @param {Record<string, string>} query Its `room` selects the room whose participants are shown. */
export async function roomList({ room: selected }) {
  /** @type {Rooms} */
  const { conferences, unreachable } = await get('conferences')
  const names = [...new Set(conferences.map(room => room.name))]
  const detailed = names.includes(selected) ? [selected] : names.slice(0, DETAILED_MAX)
  /** @type {Rooms[]} */
  const details = await Promise.all(detailed.map(name => get('conferences', { name })))
  await lookUpParties(details.flatMap(detail => detail.conferences))

  return [
    table(conferences, 'No conference rooms.', {
      Room: room => link(room.name, { room: room.name }),
      Application: room => room.app,
      State: room => room.started ? badge('ok', 'started') : badge('', 'waiting'),
      Recording: recordingState,
      Participants: room => number(room.size),
      Age: room => span(room.age_s),
      Member: room => room.member
    }),
    ...details.flatMap(detail => detail.conferences).map(participantList),
    detailed.length < names.length ? faint('Select another room to see its participants.') : null,
    missingMembers([...new Set([...unreachable, ...details.flatMap(detail => detail.unreachable)])])
  ]
}
