// The failover of `Api`, against scripted members.
'use strict'
const assert = require('node:assert/strict')
const { once } = require('node:events')
const http = require('node:http')
const test = require('node:test')
const { Api, TooManyRequests } = require('callring')

/** Starts a member for each script of statuses, bodies and faults. That of null has stopped. */
async function cluster(t, ...scripts) {
  const requests = []
  const servers = scripts.map(script => http.createServer((request, response) => {
    requests.push({ line: `${request.method} ${request.url}`, key: request.headers['idempotency-key'] })
    const step = script.shift()
    if (step === 'close') request.socket.destroy()
    else if (typeof step === 'number') response.writeHead(step, { 'Retry-After': 7 }).end('{"call": "key"}')
    else if (step !== 'hang') response.end(step)
  }).listen(0, '127.0.0.1'))
  await Promise.all(servers.map(server => once(server, 'listening')))

  const urls = servers.map(server => `http://127.0.0.1:${server.address().port}`)
  for (const [at, server] of servers.entries()) {
    if (scripts[at]) t.after(() => server.close().closeAllConnections())
    else server.close()
  }
  return { urls, requests }
}

test('a request keeps its key, and the next starts at the member that served it', async t => {
  const { urls, requests } = await cluster(t, null, ['close', 503], [503, 202, 202])
  const api = new Api(urls)
  assert.equal(await api.startCall('sip:a@b'), 'key')
  await api.signal('key', 1)
  const keys = requests.map(({ key }) => key), signal = keys.pop()
  assert.deepEqual(keys, Array(4).fill(keys[0]))
  assert(signal && signal !== keys[0])
})

test('a silent member is skipped', async t => {
  const { urls } = await cluster(t, ['hang'], [200])
  assert.deepEqual(await new Api(urls, undefined, { timeoutMs: 2000 }).getCall('key'), { call: 'key' })
})

test('a rejection and a full backlog are not repeated', async t => {
  const { urls, requests } = await cluster(t, [400, 429], [])
  const api = new Api(urls)
  await assert.rejects(api.startCall('sip:a@b'), { status: 400 })
  await assert.rejects(api.startCall('sip:a@b'), error => error instanceof TooManyRequests && error.retryAfterS === 7)
  assert.equal(requests.length, 2)
})

test('a request fails without members, and after its timeout', async t => {
  const { urls } = await cluster(t, Array(9).fill(503), null)
  await assert.rejects(new Api(urls[1], undefined, { timeoutMs: 3_600_000 }).listCalls(), { code: 'ECONNREFUSED' })
  await assert.rejects(new Api(urls, undefined, { timeoutMs: 200 }).listCalls(), { status: 503 })
  for (const wrong of [[], 'node1:8443']) assert.throws(() => new Api(wrong), /expected one or more URLs/)
})

test('a prompt that may have arrived is not repeated', async t => {
  const { urls, requests } = await cluster(t, null, ['close'], [])
  await assert.rejects(new Api(urls).controlConference('r', 'play', { prompts: 'a.wav' }), { code: 'ECONNRESET' })
  assert.equal(requests.length, 1)
})

test('the event stream continues at the next member until its token is rejected', async t => {
  t.mock.method(console, 'warn', () => {})
  const { urls } = await cluster(t, [':\n\nid: k/1\ndata: {"n": 1}\n\ndata: {"n": ', 401], [429], ['data: {"n": 2}\n\n'])
  const events = new Api(urls).events()
  for (const n of [1, 2]) assert.deepEqual((await events.next()).value, { n })
  await assert.rejects(events.next(), { status: 401 })
})

test('queue requests and cancellation', async t => {
  const { urls, requests } = await cluster(t, [200, 404, 200, 404, 404])
  const api = new Api(urls[0])
  await api.listQueues('a')
  assert.equal(await api.getQueue('x/y', 'a', { skip: 1000 }), null)
  await api.setAgent('q', 'sip:a@b', 'paused')
  await api.deleteQueue('q')
  await api.cancelCall('key')
  assert.deepEqual(requests.map(({ line }) => line), [
    'GET /v1/queues?app=a',
    'GET /v1/queues/x%2Fy?app=a&skip=1000',
    'POST /v1/queues/q/agents',
    'DELETE /v1/queues/q',
    'DELETE /v1/calls/key',
  ])
})
