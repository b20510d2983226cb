// The page of a cluster. It only reads: a picture each second from v1/watch, and the list of the
// panel that is open. Text never becomes markup, for callers choose much of it.

import { ApiError, SILENCE_MS, ask, get, getReasons } from './api.js'
import { callDetail } from './call.js'
import { badge, faint, h, link, mood, number, prose, span, table } from './dom.js'
import { failureList } from './outcomes.js'
import { activityPlots } from './plots.js'
import { queueList } from './queues.js'
import { roomList } from './rooms.js'
import { activeCallList, pastCallList } from './search.js'
import { trunkList } from './trunks.js'

const $ = selector => document.querySelector(selector)
const PANELS = [...document.querySelectorAll('nav a')]
const SECONDS_KEPT = 120, NEWS_KEPT = 200, LIST_MS = 2000
// A picture is due every second, and may wait a few more for a member that has failed.
const OVERDUE_MS = 5000

let picture, drawnAt, overdue, rates = new Map(), paused = false, listed = 0, nextList
const history = [], news = []

// ---- drawing ----

// Changes only what differs, so that focus, selection and scrolling stay.
function patch(parent, children) {
  children.forEach((child, at) => {
    const old = parent.childNodes[at]
    if (old?.open && old.id === child.id) child.open = true
    if (!old) parent.append(child)
    else if (old.cloneNode().isEqualNode(child.cloneNode())) patch(old, [...child.childNodes])
    else old.replaceWith(child)
  })
  while (parent.childNodes.length > children.length) parent.lastChild.remove()
}

// If the link with the focus moves to another row, the focus follows it.
function show(selector, ...children) {
  const parent = $(selector), focused = parent.contains(document.activeElement) && document.activeElement.href
  patch(parent, [...h('div', {}, ...children).childNodes])
  if (focused && document.activeElement.href !== focused) [...parent.querySelectorAll('a')].find(one => one.href === focused)?.focus({ preventScroll: true })
}

const calls = count => `${number(count)} call${count === 1 ? '' : 's'}`
const sum = values => values.reduce((all, one) => all + one, 0)

function stateOf({ name, state, draining }) {
  if (state !== 'alive') return state
  return picture.status.unreachable.includes(name) ? 'silent' : draining ? 'draining' : state
}

function ring() {
  const point = (turn, radius) => [Math.sin, angle => -Math.cos(angle)].map(of => Math.round(radius * of(turn * 2 * Math.PI)))
  const members = picture.members.filter(one => one.state !== 'left')
  // Who has no share keeps a sliver: the dead are what one looks for.
  const shares = members.map(({ name }) => picture.ring.find(one => one.name === name)?.share || 0.25 / members.length)
  const edge = at => sum(shares.slice(0, at)) / sum(shares), middle = at => (edge(at) + edge(at + 1)) / 2
  const arcs = members.map((member, at) => {
    const gap = 0.015 / members.length, [from, to] = [edge(at) + gap, edge(at + 1) - gap]
    const state = stateOf(member), [x, y] = point(middle(at), 158)
    const said = state === 'alive' ? calls(member.calls_owned) : state
    const side = { x, 'text-anchor': x > 50 ? 'start' : x < -50 ? 'end' : 'middle' }
    const label = [h('text', { ...side, y: y - 3 }, member.name), h('text', { ...side, y: y + 14, class: 'faint' }, said)]
    const d = `M${point(from, 130)}A130,130 0 ${+(to - from > 0.5)} 1 ${point(to, 130)}`
    return h('g', {}, h('title', {}, `${member.name}: ${said}`), h('path', { class: `arc ${mood(state)}`, d }),
      members.length <= 16 || state !== 'alive' ? label : [])
  })
  const pairs = members.flatMap((one, from) => members.map((other, to) =>
    ({ from, to, bytes: rates.has(other.name) && rates.get(one.name)?.sent[other.name] })))
  const lines = pairs.filter(one => one.bytes > 0).sort((a, b) => b.bytes - a.bytes).slice(0, 60).map(({ from, to, bytes }) => {
    const d = `M${point(middle(from) + 0.012, 118)}Q0,0 ${point(middle(to) - 0.012, 118)}`
    return h('path', { class: 'link', d, 'stroke-width': Math.max(1, Math.round(Math.log2(bytes / 4000))) },
      h('title', {}, `${members[from].name} → ${members[to].name}: ${number(bytes / 1000)} kB/s`))
  })
  return h('svg', { viewBox: '-250 -180 500 360', role: 'img', 'aria-label': 'The hash ring; the Members table lists the same members' }, arcs, lines)
}

function tile(name) {
  const values = history.map(one => one[name] || 0), top = Math.max(...values) || 1
  const points = values.map((value, at) => [100 * at / Math.max(1, values.length - 1), 10 - 10 * value / top])
  return h('div', { class: 'card' }, h('span', { class: 'faint' }, name), h('b', {}, number(history.at(-1)[name])),
    h('svg', { viewBox: '0 0 100 10', preserveAspectRatio: 'none', 'aria-hidden': true }, h('polyline', { points })))
}

function draw() {
  const { status, members, engines, timeline } = picture
  drawnAt = picture.at_ms
  trouble('')
  show('#peer-names', picture.peers.map(one => h('option', { value: one.name })))
  document.title = `${status.verdict} · ${status.cluster || status.name} · callring`
  show('#name', `${status.cluster || 'standalone'}, as seen from ${status.name}`)
  show('#verdict', badge(status.verdict))
  $('#problems').dataset.verdict = status.verdict
  show('#summary', h('h2', {}, status.verdict === 'ok' ? 'No problems' : 'Problems'),
    faint(`${status.members_alive} of ${status.members_total} members alive · ${calls(status.calls_owned)}${picture.incomplete ? ' (incomplete)' : ''}`))
  show('#advice', status.advice.map(line => h('li', {}, prose(line))))
  show('#rates', Object.keys(history.at(-1)).map(tile))
  show('#ring', ring())
  const changes = timeline.map(one => ({ ...one, text: `${one.member} ${one.state === 'left' ? 'has' : 'is'} ${one.state}` }))
  show('#timeline', [...news, ...changes].sort((a, b) => b.at_ms - a.at_ms).map(one =>
    h('li', {}, h('time', {}, new Date(one.at_ms).toLocaleString('sv').slice(5)), badge(one.state, one.text))))
  const rate = name => one => number(rates.get(one.name)?.[name])
  show('#members', table(members, '', {
    Member: one => link(one.name, { owner: one.name }), State: one => badge(stateOf(one)),
    Calls: one => number(one.calls_owned), Replicas: one => number(one.calls_replica),
    'SIP in/s': rate('sipIn'), 'SIP out/s': rate('sipOut'), 'RTT (ms)': one => number((one.rtt_us ?? NaN) / 1000),
    Role: one => one.role, Zone: one => one.zone, SIP: one => one.sip.join(' '), Version: one => one.version
  }))
  show('#engines', table(engines, 'No [[media]] engine is configured.', {
    Engine: one => one.engine, State: one => badge(one.state), Calls: one => number(one.calls), 'Unreachable from': one => one.unreachable_from.join(' ')
  }))
}

// ---- what two pictures say together ----

function compare(old, now) {
  const seconds = (now.at_ms - old.at_ms) / 1000, note = (state, text) => news.unshift({ at_ms: now.at_ms, state, text })
  rates = new Map()
  for (const member of now.members) {
    const { name } = member, before = old.members.find(one => one.name === name && one.incarnation === member.incarnation)
    if (!before || !old.counts[name] || !now.counts[name]) continue
    const more = of => Math.max(0, of({ ...member, ...now.counts[name] }) - of({ ...before, ...old.counts[name] }))
    rates.set(name, {
      sipIn: more(it => it.sip_in) / seconds, sipOut: more(it => it.sip_out) / seconds, invites: more(it => it.invites) / seconds,
      held: more(it => sum(it.gate_hold_us.counts)), heldUs: more(it => it.gate_hold_us.sum),
      sent: Object.fromEntries(now.members.map(to => [to.name, more(it => it.sent_bytes[to.name]) / seconds]))
    })
    if (more(it => it.takeovers)) note('', `${name} took over calls or registrations: ${more(it => it.takeovers)}`)
    if (more(it => it.handed_over)) note('ok', `${name} handed over calls or registrations: ${more(it => it.handed_over)}`)
  }
  const states = ({ status, peers, engines }) => new Map([['the cluster', status.verdict],
    ...peers.map(one => [`peer ${one.name}`, one.state]), ...engines.map(one => [`engine ${one.engine}`, one.state])])
  const known = states(old)
  for (const [what, state] of states(now)) if (known.get(what) !== state) note(state, `${what} is ${state}`)
  news.splice(NEWS_KEPT)
}

function take(next) {
  if (picture) compare(picture, next)
  picture = next
  expectPicture()
  const all = name => rates.size ? sum([...rates.values()].map(one => one[name])) : NaN
  history.push({
    Calls: next.status.calls_owned, 'INVITEs per second': all('invites'), 'SIP messages per second': all('sipIn') + all('sipOut'),
    'Replication delay (ms)': all('heldUs') / all('held') / 1000, 'Under-replicated calls': next.status.under_replicated
  })
  history.splice(0, history.length - SECONDS_KEPT)
  if (!paused) draw()
}

// ---- asking ----

function trouble(text) {
  show('#trouble', text)
  document.body.classList.toggle('stale', Boolean(text))
}

// Replaces the verdict with `state`, because the data is no longer current.
function showOutdated(state, text) {
  const since = drawnAt ? ` The data shown is from ${new Date(drawnAt).toLocaleTimeString('sv')}.` : ''
  trouble(text + since)
  show('#verdict', badge(state))
  show('#summary', h('h2', {}, 'The current state is unknown'))
  $('#problems').dataset.verdict = 'degraded'
  document.title = `${state} · callring`
}

function showNoResponse(reason) {
  if (!paused) showOutdated('unknown', `This node does not respond (${reason}). Every other member serves the same page.`)
}

function expectPicture() {
  clearTimeout(overdue)
  overdue = setTimeout(showNoResponse, OVERDUE_MS, `no update for ${OVERDUE_MS / 1000} s`)
}

// By fetch: an EventSource can't show a token.
async function watch() {
  const end = new AbortController(), giveUp = () => setTimeout(() => end.abort(), SILENCE_MS)
  let silence = giveUp(), unread = '', hasPictures = false
  try {
    const reader = (await ask('watch', end.signal)).body.pipeThrough(new TextDecoderStream()).getReader()
    for (let part; !(part = await reader.read()).done;) {
      clearTimeout(silence)
      silence = giveUp()
      const events = (unread + part.value).split('\n\n')
      unread = events.pop()
      for (const event of events) take(JSON.parse(event.slice('data: '.length)))
      hasPictures = true
    }
    setTimeout(watch, 100)
  } catch (error) {
    if (error.status === 401) return askForToken(true, error.message)
    // A healthy node also closes a connection at its age limit. Only the next attempt shows which it is.
    if (!hasPictures) showNoResponse(error.status ? error.message : end.signal.aborted ? 'timeout' : 'no connection')
    setTimeout(watch, hasPictures ? 100 : 1000)
  }
}

function askForToken(asks, reason = '') {
  if (asks) clearTimeout(overdue)
  else expectPicture()
  $('#login-reason').textContent = reason
  $('#login').hidden = !asks
  $('main').hidden = asks
  $('#sign-out').hidden = asks || !sessionStorage.token
  trouble(asks && sessionStorage.token ? 'This node rejected the token.' : '')
  if (asks) $('#login input').focus()
}

const gaps = answers => faint([
  answers.some(one => one.more) ? 'The list is truncated; narrow the search.' : '',
  ...[...new Set(answers.flatMap(answer => answer.unreachable))].map(name => `${name} did not respond.`)].join(' '))

async function phoneList(query) {
  const answer = await get('registrations', query)
  const phones = answer.registrations.flatMap(({ aor, contacts }) => contacts.map(one => ({ aor, ...one })))
  return [table(phones, 'No registrations.', {
    User: one => link(one.aor, { number: one.aor }), State: one => badge(one.reachable ? 'reachable' : 'unreachable'),
    Address: one => `${one.transport} ${one.remote}`, Member: one => one.member, Expires: one => span(one.expires_s), 'User-Agent': one => one.user_agent
  }), gaps([answer])]
}

async function subscriptionList({ member: _, ...query }) {
  const answer = await get('subscriptions', query)
  return [table(answer.subscriptions, 'No subscriptions.', {
    User: one => one.aor, Watches: one => one.resource, Event: one => one.event, Server: one => one.server, Expires: one => span(one.expires_s)
  }), gaps([answer])]
}

function place() {
  const [hash, query] = location.hash.split('?')
  const panel = PANELS.find(one => one.hash === hash) ?? PANELS[0]
  return { name: panel.hash.slice(1), query: Object.fromEntries(new URLSearchParams(query)) }
}

// Returns what replaces a list that could not be renewed. If the node does not respond, the last list stays under the banner.
function failedList(error, isNewQuery) {
  if (error instanceof ApiError) return badge('down', error.message)
  const isNetworkError = error instanceof TypeError || error instanceof DOMException
  return isNetworkError && !isNewQuery ? null : badge('down', `This list could not be loaded (${error.message}).`)
}

// A list may cost members a walk through all they have: the longer it took, the later it is renewed.
async function list(isAsked) {
  const { name, query } = place(), turn = ++listed, began = performance.now()
  const lists = {
    overview: { '#activity': activityPlots, '#trunks': trunkList, '#failures': failureList }, peers: { '#peer-list': trunkList },
    calls: { '#call': callDetail, '#call-list': activeCallList, '#rooms': roomList, '#past-calls': pastCallList },
    registrations: { '#phones': phoneList, '#subscriptions': subscriptionList },
    queues: { '#queue-list': queueList }
  }[name]
  const isWanted = !$('main').hidden && (isAsked || !paused && !document.hidden)
  clearTimeout(nextList)
  await Promise.all(Object.entries(isWanted && lists || {}).map(async ([selector, make]) => {
    const made = await make(query).catch(error => failedList(error, isAsked))
    if (turn === listed && made) show(selector, made)
  }))
  if (turn === listed) nextList = setTimeout(list, Math.max(LIST_MS, 10 * (performance.now() - began)))
}

// ---- hands ----

async function go() {
  const { name, query } = place()
  for (const one of PANELS) one.setAttribute('aria-current', one.hash === `#${name}`)
  for (const one of document.querySelectorAll('section')) one.hidden = one.dataset.panel !== name
  for (const one of document.querySelectorAll('section input')) one.value = query[one.name] ?? ''
  if ($('#call').dataset.key !== query.key) show('#call')
  $('#call').dataset.key = query.key
  const target = query.key ? null : query.room ? $('#rooms') : query.before ? $('#past-calls') : null
  if (!query.all && !target) scrollTo(0, 0)
  await list(true)
  target?.parentElement.scrollIntoView()
}

function search(form) {
  const criteria = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value))
  const query = /^[0-9a-f]{32}$/.test(criteria.number) ? { key: criteria.number } : criteria
  location.assign(`#${place().name}?${new URLSearchParams(query)}`)
}

function togglePause() {
  $('#pause').setAttribute('aria-pressed', paused = !paused)
  if (paused) showOutdated('paused', 'The page is paused.')
  else showOutdated('unknown', 'The page is waiting for the next update.')
}

addEventListener('hashchange', go)
addEventListener('submit', event => {
  event.preventDefault()
  const input = event.target.elements[0], value = input.value.trim()
  if (input.name !== 'token') return search(event.target)
  sessionStorage.token = value
  input.value = ''
  askForToken(false)
  go()
  watch()
})
addEventListener('keydown', event => {
  if (event.key === 'Escape') event.target.blur()
  if (event.target.matches('input') || event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key !== '/') return (PANELS[event.key] ?? { p: $('#pause'), t: $('#theme') }[event.key])?.click()
  event.preventDefault()
  if (!$('section:not([hidden]) input')) window.history.pushState(null, '', '#calls')
  go()
  $('section:not([hidden]) input').select()
})
addEventListener('click', ({ target }) => {
  if (target.dataset.href) location.assign(target.dataset.href)
  if (!target.closest('a') && getSelection().isCollapsed) target.closest('.call-rows tr')?.querySelector('a')?.click()
})
$('#sign-out').addEventListener('click', () => {
  delete sessionStorage.token
  location.reload()
})
$('#pause').addEventListener('click', togglePause)
$('#theme').addEventListener('click', () => {
  const isDark = localStorage.theme ? localStorage.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches
  $('html').dataset.theme = localStorage.theme = isDark ? 'light' : 'dark'
})
$('html').dataset.theme = localStorage.theme ?? ''
$('#sign-out').hidden = !sessionStorage.token
getReasons().then(reasons => show('#reason-codes', Object.keys(reasons).map(value => h('option', { value }))))
go()
expectPicture()
watch()
