// The README, the stories that the real core plays too, and who may ask.
'use strict'
const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { createHmac } = require('node:crypto')
const { mkdtempSync, readFileSync, rmSync, writeFileSync } = require('node:fs')
const { tmpdir } = require('node:os')
const test = require('node:test')
const { App } = require('callring')
const { FakeCall } = require('callring/testing')
const { checkOptions } = require('../options.js')

const camelCase = name => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase())
const read = name => readFileSync(`${__dirname}/../${name}`, 'utf8')

test('readme', t => {
  const cwd = mkdtempSync(`${tmpdir()}/readme-`)
  t.after(() => rmSync(cwd, { recursive: true }))
  const [install, app, check] = [...read('README.md').matchAll(/```(?:js|sh)\n(.*?)```/gs)].map(found => found[1])
  writeFileSync(`${cwd}/ivr.js`, app)
  writeFileSync(`${cwd}/test.mjs`, check)
  const env = { ...process.env, SRC: `${__dirname}/../../..`, npm_config_offline: 'true' }
  execFileSync('sh', ['-ec', install], { cwd, env })
  execFileSync(process.execPath, ['test.mjs'], { cwd })
})

const complete = require('../../stories.json'), more = process.env.MORE_STORIES && require(process.env.MORE_STORIES)
for (const [name, story] of Object.entries({ ...complete, ...more })) {
  test(name, async () => {
    const heard = [...story.filter(one => one.hear), { hear: { event: 'over' } }]
    const call = await FakeCall.incoming(event => {
      assert.deepEqual(event, { ...event, ...heard[event.n - 1].hear })
      assert.equal(event.prompt_failed?.name, heard[event.n - 1].failed_prompt)
      return { do: heard[event.n - 1].do }
    }, { missing: ['missing'] })
    for (const [[act, what]] of story.filter(one => !one.hear).map(Object.entries)) {
      await call[camelCase(act)](what)
    }
    assert(name in complete ? call.over : call.events.length === heard.length - 1)
  })
}

for (const [name, story] of Object.entries(process.env.AUDIO_STORIES ? require(process.env.AUDIO_STORIES) : {})) {
  test(name, async t => {
    t.mock.method(process, 'emitWarning', () => {})
    const call = await FakeCall.incoming(event => ({ do: event.n === 1 ? [{ answer: {} }] : event.body }))
    let seen = 1
    for (const [[act, what]] of story.map(Object.entries)) {
      if (act === 'audio') {
        const events = call.events.slice(seen).filter(one => one.event !== 'signal')
          .map(one => [one.event, one.leg, one.name, one.room, one.why].filter(Boolean).join(' ')).sort()
        const hears = Object.fromEntries(Object.entries(call.hears).filter(([, sources]) => sources.length))
        assert.deepEqual({ hears, recordings: call.recordings, room_recordings: call.roomRecordings, events }, what)
        seen = call.events.length
      } else if (act === 'close_stream') await call.closeStream(what[0], { name: what[1] ?? undefined })
      else if (act === 'control_recording') await call.controlRecording(...what)
      else await call[act === 'respond' ? 'signal' : camelCase(act)](what)
    }
  })
}

test('vocabulary', async () => {
  const schema = require('../../../docs/api/exchange.schema.json').$defs
  const isTyped = (start, fields = {}) => {
    const line = read('index.d.ts').split('\n').findLast(one => one.startsWith(`  ${start}`))
    for (const field in fields) assert(['leg', 'event'].includes(field) || line.includes(field), start + field)
  }
  for (const { properties } of schema.event.oneOf) {
    new App().on(properties.event.const, () => {})
    isTyped(`${properties.event.const}: `, properties)
  }
  for (const { required: [verb], properties } of schema.command.oneOf) {
    const answer = await new App().on('timer', call => call[camelCase(verb)]()).step({ event: 'timer' })
    assert.deepEqual(Object.keys(answer.do[0]), [verb])
    isTyped(`${camelCase(verb)}(`, properties[verb].properties)
    checkOptions({ ...properties, [verb]: properties[verb].properties })
  }
})

test('the double rejects a detection that a node could not have', async () => {
  const order = detect => FakeCall.ordered(new App(), { to: 'sip:a@b', detect })
  for (const detect of [true, { messageEnd: true }]) await assert.rejects(order(detect), /detect/)
  const call = await order({})
  await call.pickUp()
  await assert.rejects(call.detect('machine_end_beep'), /machine_start/)
})

test('forged, old and unreadable', async () => {
  const app = new App({ secret: 's', version: '2', reads: ['1'] }), now = Math.floor(Date.now() / 1000)
  const cases = [['s', now, '1', 200], ['x', now, '1', 401], ['s', now - 900, '1', 401], ['s', now, '3', 421]]
  for (const [secret, at, version, status] of cases) {
    const body = JSON.stringify({ event: 'left', state: {}, state_version: version })
    const mac = createHmac('sha256', secret).update(`${at}.${body}`).digest('hex')
    assert.equal((await app.respond(body, `t=${at}, v1=00, v1=${mac}`))[0], status)
  }
  assert.equal((await app.respond('{}'))[0], 401)
})

test('a replaced prompt is not heard, and a join waits for the announcement', async () => {
  const warning = new Promise(resolve => process.once('warning', resolve))
  const app = new App().on('incoming', call => call.play('a').say('Hello').dial('sip:b@c', { join: 'caller' }))
  const call = await FakeCall.incoming(app)
  await call.pickUp()
  assert.deepEqual([call.heard.caller, call.joined], [['say:Hello'], []])
  await call.wait(1)
  assert.deepEqual(call.joined, ['caller', 'callee'])
  assert.match((await warning).message, /replaced in the same response/)
})

test('the answer cuts a prompt on request', async () => {
  for (const [option, setting, count] of [[true, false, 2], [undefined, true, 2], [false, true, 0]]) {
    const app = new App().on('incoming', call => call.play('music').dial('sip:b@c', { join: 'caller', cut_prompt: option }))
    const call = await FakeCall.incoming(app, { cut_prompts: setting })
    await call.pickUp()
    assert.equal(call.joined.length, count)
  }
})

test('an unknown option fails, as it does on a node', async () => {
  const app = new App().on('incoming', call => call.dial('sip:b@c', { earlyMedia: true }))
  await assert.rejects(FakeCall.incoming(app), /dial has no option 'earlyMedia'/)
})

test('the options of a stream cannot take the place of its URLs', async () => {
  const app = new App().on('incoming', call => call.stream({ listen: 'both' }))
  await assert.rejects(FakeCall.incoming(app), /stream: expected URLs or null/)
})

test('a room gets ringback, passes digits, and cancels a ringing leg at its end', async () => {
  const dial = (call, leg) => call.dial('sip:b@c', { as: leg, early_media: true }).conference('r', { leg, pass_digits: true })
  const app = new App().on('incoming', call => dial(dial(call.conference('r', { pass_digits: true }), 'menu'), 'late'))
  const call = await FakeCall.incoming(app)
  assert.deepEqual(call.hears, { caller: ['late', 'menu'] })
  await call.pickUp('menu')
  await call.press('12')
  assert.deepEqual(call.passedDigits, { menu: '12' })
  await call.endConference('r')
  assert.deepEqual(call.legs, { caller: 'up', menu: 'up' })

  const alone = new App().on('incoming', call => call.dial('sip:b@c', { as: 'menu', early_media: true }))
  await assert.rejects(FakeCall.incoming(alone), /early_media requires join/)
})

test('a cough repeats the prompt without barge-in', async () => {
  const call = await FakeCall.incoming(new App().on('incoming', call => call.play('menu').collect(1, { speech: true })))
  await call.speak('')
  await call.speak('early')
  await call.wait(1)
  await call.speak('late', 'caller', { confidence: 0.5 })
  assert.deepEqual(call.heard.caller, ['menu', 'menu'])
  assert.deepEqual(call.events.slice(1).map(event => [event.text, event.confidence]), [['late', 0.5]])

  const wrong = new App().on('incoming', call => call.collect(1, { hints: ['sales'] }))
  await assert.rejects(FakeCall.incoming(wrong), /hints requires/)
})

test('a fifth listener fails, and a paused recording outlasts silence', async () => {
  const app = new App().on('incoming', call => {
    for (const name of 'abcde') call.stream(null, { name, listen: 'inbound' })
    call.record('message', { silence_s: 2 }).pauseRecording()
  })
  const call = await FakeCall.incoming(app)
  await call.failStream('caller', 'gone', { name: 'b' })
  await call.staySilent(5)
  assert.deepEqual(call.events.slice(1).map(event => [event.name, event.why]), [['e', 'failed'], ['b', 'failed']])
  assert.deepEqual([Object.keys(call.listeners.caller), call.recordings], [['a', 'c', 'd'], { message: 'paused' }])
})

test('each line of a secret file is a secret', () => {
  const app = new App({ secret: '\ufeffold \r\n\r\nnew\r\n' }), now = Math.floor(Date.now() / 1000)
  for (const [secret, isValid] of [['old', true], ['new', true], ['', false], ['old\nnew', false]]) {
    const mac = createHmac('sha256', secret).update(`${now}.{}`).digest('hex')
    assert.equal(app.isSigned('{}', `t=${now}, v1=${mac}`), isValid, secret)
  }
  assert.throws(() => new App({ secret: '\ufeff\r\n' }), /empty/)
})

test('a caller moves in its queue, and is connected or finds it full', async () => {
  const app = new App()
    .on('incoming', call => call.enqueue('support', { keep: true }))
    .on('queue_position', call => call.say(`Number ${call.position}.`))
    .on('dequeued', { why: 'full' }, call => call.hangup())
  const [call, refused] = [await FakeCall.incoming(app), await FakeCall.incoming(app)]
  await call.moveInQueue(2)
  await call.connectAgent()
  assert.deepEqual([call.heard.caller, call.joined, call.queues], [['say:Number 2.'], ['caller', 'agent'], {}])
  await call.hangUp('agent')
  await refused.fillQueue()
  assert.deepEqual([call.legs, refused.over], [{ caller: 'up' }, true])
})
