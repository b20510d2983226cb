// The table of conference rooms, and the participants of some of them.

import { get } from './api.js'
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
    Call: ({ call }) => link(call, { key: call }),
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
