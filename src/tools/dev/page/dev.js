// Connects the page's controls to the phone, and shows the calls and the journal.

import { badge, h } from '../../../admin/page/dom.js'
import { ask } from './http.js'
import { Phone } from './phone.js'
import { setRinging } from './ring.js'

/** @typedef {{run: number, served: string, domain: string, websocket: string, admin: string}} Settings */
/** @typedef {{number: number, at_ms: number, title: string, text: string}} Entry */
/** @typedef {{aor: string, contacts: {reachable: boolean}[]}} User */
/** @typedef {{key: string, from: string, owner: string, replicas: string[], state: string}} ListedCall */

const NAMES = ['alice', 'bob', 'carol', 'dave', 'erin', 'frank']
const KEYS = [...'123456789*0#']
const ENTRIES_MAX = 1000
const JOURNAL_INTERVAL_MS = 200
const CLUSTER_INTERVAL_MS = 500
const METER_INTERVAL_MS = 60

/** @type {Settings} */
let settings
/** @type {Phone} */
let phone
let name = ''
let releaseName = () => {}
let lastEntry = 0
let shownCluster = ''
/** Whether the journal shows its newest line, until the user scrolls up. */
let isFollowing = true
/** The call whose owner was killed last. */
let killedCall = ''

/** @param {string} id */
const element = id => /** @type {HTMLElement} */ (document.getElementById(id))
/** @param {string} id */
const input = id => /** @type {HTMLInputElement} */ (element(id))

/**
 * @param {string} id
 * @param {string} text
 */
function show(id, text) {
  if (element(id).textContent !== text) element(id).replaceChildren(...text ? [h('span', {}, text)] : [])
}

/**
 * Takes a name unless another tab has it. Returns whether this tab has it now.
 * @param {string} wanted
 * @returns {Promise<boolean>}
 */
function claim(wanted) {
  return new Promise(resolve => navigator.locks.request(`phone ${wanted}`, { ifAvailable: true }, lock => {
    resolve(Boolean(lock))
    if (!lock) return

    releaseName()
    name = input('name').value = wanted
    sessionStorage.setItem('name', name)
    return new Promise(release => { releaseName = () => release(null) })
  }))
}

/**
 * A disabled button would lose the focus, so the buttons are only marked.
 * @param {string} status
 */
function showPhone(status) {
  const isRinging = phone.call?.stage === 'ringing'
  show('status', status)
  document.title = `${isRinging ? 'Incoming call for ' : ''}${name} – callring dev`
  element('start').textContent = isRinging ? 'Answer' : 'Call'
  element('start').ariaDisabled = String(!phone.isRegistered || Boolean(phone.call) && !isRinging)
  element('hang-up').textContent = isRinging ? 'Reject' : 'Hang up'
  setRinging(isRinging)
  element('hang-up').ariaDisabled = String(!phone.call)
  input('name').readOnly = input('number').readOnly = Boolean(phone.call)
}

function startPhone() {
  phone = new Phone({
    ...settings,
    name,
    onChange: showPhone,
    notify: text => show('notice', text),
  })
  phone.setMuted(element('mute').ariaPressed === 'true')
  showPhone('Connecting…')
}

async function rename() {
  const wanted = input('name').value
  if (wanted === name || !input('name').reportValidity()) return

  const isFree = await claim(wanted)
  show('notice', isFree ? '' : `Another tab has the name ${wanted}.`)
  input('name').value = name
  if (isFree) {
    phone.close()
    startPhone()
  }
}

/** @param {string} key */
function press(key) {
  if (phone.call) phone.call.audio?.press(key)
  else input('number').value = input('number').value.replace(/^dev$/, '') + key
}

function toggleMute() {
  phone.setMuted(!phone.isMuted)
  element('mute').ariaPressed = String(phone.isMuted)
  element('mute').textContent = phone.isMuted ? 'Unmute' : 'Mute'
}

function bindControls() {
  for (const key of KEYS) {
    element('keypad').appendChild(h('button', { value: key }, key)).addEventListener('click', () => press(key))
  }
  element('dialler').onsubmit = event => {
    event.preventDefault()
    // Enter in the field of the name only changes that.
    if (document.activeElement === input('name') || element('start').ariaDisabled === 'true') return
    show('notice', '')
    if (phone.call) phone.answer()
    else phone.dial(input('number').value.trim())
  }
  element('hang-up').onclick = () => phone.hangUp()
  element('mute').onclick = toggleMute
  input('name').onchange = rename

  addEventListener('keydown', ({ key, ctrlKey, metaKey, repeat }) => {
    if (!phone.call || ctrlKey || metaKey || repeat) return
    if (KEYS.includes(key)) press(key)
    else if (key === 'm') toggleMute()
  })
  // Scrolling by the script, and a change of the list's height, never move it up.
  let lastTop = 0
  element('journal').addEventListener('scroll', () => {
    const { scrollTop, clientHeight, scrollHeight } = element('journal')
    const isAtEnd = scrollTop + clientHeight >= scrollHeight - 30
    isFollowing = isAtEnd || isFollowing && scrollTop >= lastTop
    lastTop = scrollTop
  })
  addEventListener('pagehide', () => phone.close())
}

function showLevels() {
  for (const direction of /** @type {const} */ (['sent', 'received'])) {
    element(direction).setAttribute('value', String(phone.call?.audio?.level(direction) ?? 0))
  }
}

async function updateJournal() {
  /** @type {{run: number, entries: Entry[]}} */
  const { run, entries } = await ask(`/journal/${lastEntry}`)
  if (run !== settings.run) return location.reload()
  show('trouble', '')
  element('calls').hidden = false

  const list = element('journal')
  for (const { number, at_ms: time, title, text } of entries) {
    const clock = new Date(time).toTimeString().slice(0, 8)
    list.append(h('li', { 'data-title': title }, h('time', {}, clock), h('b', {}, title), h('span', {}, text)))
    if (title === 'failover') show('takeover', text)
    lastEntry = number
  }
  while (list.children.length > ENTRIES_MAX) list.firstElementChild?.remove()
  if (isFollowing) list.scrollTop = list.scrollHeight
}

/**
 * @param {ListedCall} call
 * @param {{isCluster: boolean, isBusy: boolean}} cluster
 */
function callRow({ key, from, owner, replicas }, { isCluster, isBusy }) {
  const row = h('li', {}, h('code', {}, key.slice(0, 8)), from)
  if (!isCluster) return row

  const button = h('button', { id: `kill-${key}`, 'aria-disabled': isBusy }, 'Kill the owner')
  button.addEventListener('click', () => {
    killedCall = key
    ask(`/calls/${key}/kill-owner`, {}).catch(error => show('takeover', error.message))
  })
  const copies = ['Owner ', h('b', { class: 'owner' }, owner), `, replicas ${replicas.join(', ') || 'none'}`]
  row.append(h('span', {}, copies), button)
  return row
}

async function updateCluster() {
  /** @type {{calls: ListedCall[], registrations: User[], nodes: {name: string, up: boolean}[], is_busy: boolean}} */
  const { calls, registrations, nodes, is_busy: isBusy } = await ask('/cluster')
  if (phone.isClosed) startPhone()
  const users = registrations.filter(({ contacts }) => contacts.some(({ reachable }) => reachable))
  show('phones', users.map(({ aor }) => aor).sort().join(', '))

  const isCluster = nodes.length > 0
  element('standalone').hidden = isCluster
  element('nodes').replaceChildren(...nodes.map(node => node.up ? badge('up', node.name) : badge('down', `${node.name} is down`)))

  if (!isBusy && killedCall && !calls.some(call => call.key === killedCall && call.state !== 'legless')) {
    killedCall = ''
    show('takeover', '')
  }

  // A call without legs only waits to deliver its last events. Rows are replaced only when they
  // change, so that no click or focus is lost.
  const rows = calls.filter(call => call.state !== 'legless').map(call => callRow(call, { isCluster, isBusy }))
  const shown = `${isBusy} ${rows.map(row => row.textContent)}`
  if (shown === shownCluster) return
  const focused = document.activeElement?.id ?? ''
  shownCluster = shown
  element('calls').replaceChildren(...rows)
  if (focused.startsWith('kill-')) element(focused)?.focus()
}

/**
 * @param {() => Promise<void>} update
 * @param {number} intervalMs
 */
async function repeat(update, intervalMs) {
  await update().catch(error => {
    const hasStopped = error instanceof TypeError
    element('calls').hidden = hasStopped
    if (hasStopped || update === updateCluster) element('nodes').replaceChildren(badge('unknown', 'nodes unknown'))
    show('trouble', hasStopped ? 'callring dev has stopped. Start it again, and this page continues.' : error.message)
  })
  setTimeout(repeat, intervalMs, update, intervalMs)
}

async function main() {
  settings = await ask('/settings')
  show('served', settings.served)
  element('admin').setAttribute('href', settings.admin)

  for (const wanted of [sessionStorage.getItem('name'), ...NAMES, `phone${Date.now()}`]) {
    if (wanted && await claim(wanted)) break
  }
  startPhone()
  bindControls()

  setInterval(showLevels, METER_INTERVAL_MS)
  repeat(updateJournal, JOURNAL_INTERVAL_MS)
  repeat(updateCluster, CLUSTER_INTERVAL_MS)
}

main()
