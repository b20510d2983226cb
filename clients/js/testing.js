// Plays a call against an application, without a server and without waiting.
// testing.d.ts says what each thing is for.
'use strict'
const assert = require('node:assert')
const { randomUUID } = require('node:crypto')
const { checkDetect, checkEarlyMedia, checkOptions } = require('./options.js')
const { Rooms, isSameBot } = require('./rooms.js')

// What would not survive JSON is lost here too.
const carried = value => JSON.parse(JSON.stringify(value))

const hasBot = leg => leg.stream && !leg.stream.options.listen
const acceptsSpeech = ({ collect, play }) => collect?.speech && !collect.digits && (!play || collect.barge_in !== false)
const isDtmf = prompt => prompt.startsWith('dtmf:')
const eventName = prompt => isDtmf(prompt) ? 'dtmf' : prompt
const milliseconds = prompt => isDtmf(prompt)
  ? [...prompt.slice('dtmf:'.length)].reduce((sum, digit) => sum + (digit === 'w' ? 500 : 300), 0)
  : 1000

class FakeCall {
  heard = {}
  passedDigits = {}
  dialled = []
  transcribing = []
  events = []
  commands = []
  state = {}
  over = false
  shared = {}
  #operations = []
  #unanswered // An answer is sent only after the whole response.
  #step
  #version
  #missing = []
  #cutPrompts = false
  #key = randomUUID()
  #now = 0
  #legs = []
  #charges = []
  #waiting = []
  #clocks = new Map()
  #rooms = new Rooms(this.#key, (event, fields) => this.#tell(event, undefined, fields), () => this.#now, room => this.#cancelRinging(room))

  constructor(app) { this.#step = app.step ? event => app.step(event) : app }

  static async incoming(app, { from = 'sip:alice@example.com', to = 'sip:app@example.com', missing = [], cut_prompts: cutPrompts = false, shared = {}, ...more } = {}) {
    const call = new FakeCall(app)
    call.#missing = missing
    call.#cutPrompts = cutPrompts
    call.shared = shared
    call.#add('caller', 'ringing', from, to)
    await call.send('incoming', { leg: 'caller', from, from_name: null, to, uri: to, call_id: call.#key, source: '192.0.2.9:5060', peer: null, user: null, headers: {}, ...more })
    return call
  }

  static async ordered(app, order, { missing = [], cut_prompts: cutPrompts = false, shared = {} } = {}) {
    const call = new FakeCall(app)
    call.#missing = missing
    call.#cutPrompts = cutPrompts
    call.shared = shared
    call.state = order.state ?? {}
    checkEarlyMedia([{ dial: order }])
    call.#dial(order)
    return call
  }

  get legs() { return Object.fromEntries(this.#legs.map(leg => [leg.name, leg.stage])) }
  get joined() {
    const quiet = this.#legs.filter(leg => leg.stage === 'up' && !leg.play)
    return quiet.filter(leg => quiet.includes(leg.partner)).map(leg => leg.name)
  }

  get streams() { return Object.fromEntries(this.#legs.filter(leg => leg.stream).map(leg => [leg.name, leg.stream.options])) }

  get listeners() {
    const named = leg => Object.fromEntries([...leg.listeners].map(([name, { options }]) => [name, options]))
    return Object.fromEntries(this.#legs.filter(leg => leg.listeners.size).map(leg => [leg.name, named(leg)]))
  }

  get recordings() {
    const state = record => record.paused ? 'paused' : 'began' in record ? 'running' : 'waiting'
    return Object.fromEntries(this.#legs.flatMap(leg => leg.records).map(record => [record.name, state(record)]))
  }

  get roomRecordings() { return this.#rooms.recordings }

  get hears() {
    const names = legs => legs.map(leg => leg.name), up = this.#legs.filter(leg => leg.stage === 'up')
    const ringing = this.#legs.filter(leg => leg.stage === 'dialing' && leg.early)
    const paths = this.#rooms.mix(names(up.filter(leg => leg.play)), names(ringing)), hears = {}
    for (const leg of up) {
      const bot = `bot:${leg.name}`, seat = this.#rooms.seats.get(leg.name)
      if (this.joined.includes(leg.name) && leg.partner.partner === leg) paths.push([leg.name, leg.partner.name])
      if (hasBot(leg) && !leg.held && !leg.play) paths.push([leg.name, bot], [bot, leg.name])
      hears[leg.name] = []
      if (hasBot(leg) || seat?.room && seat.bot) hears[bot] = []
    }
    for (const [source, receiver] of paths) hears[receiver].push(source)

    for (const leg of up) {
      const streams = [...leg.listeners].map(([name, stream]) => [`listener:${leg.name}:${name}`, stream])
      for (const [key, stream] of [...streams, [`bot:${leg.name}`, leg.stream]]) {
        const listen = stream?.options.listen
        if (listen) hears[key] = [...listen === 'inbound' ? [] : hears[leg.name], ...listen === 'outbound' ? [] : [leg.name]]
      }
    }
    for (const sources of Object.values(hears)) sources.sort()
    return hears
  }

  closeStream(leg = 'caller', { name } = {}) { return this.#endStream(leg, name, 'closed') }
  failStream(leg = 'caller', error = 'no bot is reachable', { name } = {}) { return this.#endStream(leg, name, 'failed', error) }

  async handOver(data = '', name = 'caller') {
    assert(this.streams[name]?.conversation, `${name} has no conversation`)
    this.#streamed(this.#named(name), 'closed', undefined, data)
    await this.#run()
  }

  async #endStream(name, listener, why, error) {
    if (listener !== undefined) {
      assert(this.listeners[name]?.[listener], `${name} has no listener '${listener}'`)
      this.#endListener(this.#named(name), listener, why, error)
    } else {
      assert(this.#rooms.endBot(name, why, error) || this.streams[name], `${name} has no stream`)
      this.#streamed(this.#named(name), why, error)
    }
    await this.#run()
  }

  get conferences() { return Object.fromEntries([...this.#rooms.seats].map(([name, seat]) => [name, seat.options])) }

  async guestEnters(room) {
    this.#rooms.changeGuests(room, 1)
    await this.#run()
  }

  async guestLeaves(room) {
    this.#rooms.changeGuests(room, -1)
    await this.#run()
  }

  async controlRecording(room, action) { this.#rooms.controlRecording(room, action) }

  async endConference(room) {
    this.#rooms.end(room)
    await this.#run()
  }

  async removeFromConference(name = 'caller') {
    assert(this.conferences[name], `${name} is in no room`)
    this.#rooms.leave(name, 'removed')
    await this.#run()
  }

  get queues() { return Object.fromEntries(this.#legs.filter(leg => leg.queue).map(leg => [leg.name, leg.queue.options])) }

  async moveInQueue(position, name = 'caller') {
    this.#tellPlace('queue_position', this.#queued(name), position)
    await this.#run()
  }

  async fillQueue(name = 'caller') {
    this.#dequeue(this.#queued(name), 'full')
    await this.#run()
  }

  async connectAgent(agent = 'sip:agent@example.com', name = 'caller') {
    const leg = this.#queued(name), keep = leg.queue.options.keep ? [name] : [], as = this.#freeName('agent')
    this.#dequeue(leg, 'connected', agent)
    this.#drop(leg, 'collect')
    leg.announcing = false
    this.#dial({ to: agent, as, join: name, keep })
    await this.pickUp(as)
  }

  #queued(name) {
    assert(this.queues[name], `${name} is in no queue`)
    return this.#named(name)
  }

  #tellPlace(event, leg, position) {
    const { options: { name: queue, max = 5000 }, began } = leg.queue, waited = Math.floor((this.#now - began) / 1000)
    this.#tell(event, leg, { queue, position, size: position, max, wait_s: waited, expected_wait_s: null, average_wait_s: waited })
  }

  #enqueue(leg, options) {
    if (leg.queue?.options.name !== options.name) this.#dequeue(leg, 'stopped')
    if (leg.stage === 'ringing') this.#up(leg)
    if (hasBot(leg)) this.#streamed(leg, 'stopped')
    this.#rooms.leave(leg.name, 'stopped')
    this.#part(leg)
    const earlier = this.#drop(leg, 'queue')
    leg.queue = { options, began: earlier?.began ?? this.#now }
    if ('max_wait_s' in options) {
      const left = options.max_wait_s - (this.#now - leg.queue.began) / 1000
      this.#after(Math.max(0, left), `queue ${leg.name}`, () => this.#dequeue(leg, 'timeout'))
    }
    if (!earlier) this.#tellPlace('queued', leg, 1)
  }

  #dequeue(leg, why, agent) {
    const queue = this.#drop(leg, 'queue')
    if (queue) this.#tell('dequeued', leg, { queue: queue.options.name, ms: this.#now - queue.began, why, agent })
  }

  async press(keys, name = 'caller') {
    const leg = this.#in('up', name)
    for (const key of keys) {
      this.#passDigit(leg, key)
      const ends = record => record.end?.includes(key)
      if (leg.records.some(ends)) {
        this.#drop(leg, 'play')
        this.#recorded(leg, 'key', ends, { digit: key })
      } else if (leg.collect?.acceptsDigits) {
        const { max = 64, end = max === 1 ? '' : '#' } = leg.collect
        this.#drop(leg, 'play')
        this.#clocks.delete(`collect ${name}`)
        if (end.includes(key)) this.#collected(leg, 'end')
        else if ((leg.collect.digits += key).length >= max) this.#collected(leg, 'full')
      }
      await this.#run()
    }
  }

  async speak(text, name = 'caller', { confidence } = {}) {
    const leg = this.#in('up', name)
    if (!acceptsSpeech(leg)) return
    const stopped = this.#drop(leg, 'play')
    this.#clocks.delete(`collect ${name}`)

    if (text.trim()) {
      this.#drop(leg, 'collect')
      this.#tell('speech', leg, { text: text.trim(), confidence })
    } else if (++leg.collect.blankUtterances === 3) {
      this.#collected(leg, 'time')
    } else if (stopped) {
      leg.collect.barge_in = false
      this.#prompt('play', stopped, leg)
    }
    await this.#run()
  }

  async failSpeech(name = 'caller', error = 'the recogniser is unreachable') {
    const leg = this.#in('up', name)
    assert(acceptsSpeech(leg), `${name} accepts no speech now`)
    this.#drop(leg, 'play')
    this.#collected(leg, 'failed', error)
    await this.#run()
  }

  transcribe(text, name, { last = true } = {}) { return this.#transcribed({ text, last }, name) }
  failTranscription(name, error = 'the recogniser is unreachable') { return this.#transcribed({ text: '', last: true, error }, name) }

  async #transcribed(fields, name = this.transcribing[0]) {
    assert(this.transcribing.includes(name), `no such recording awaits its text; these do: ${JSON.stringify(this.transcribing)}`)
    if (fields.last) this.transcribing.splice(this.transcribing.indexOf(name), 1)
    await this.send('transcribed', { name, ...fields })
  }

  async pickUp(name = 'callee') {
    const leg = this.#in('dialing', name), { partner } = leg
    this.#drop(leg, 'ring')
    this.#up(leg)
    const taken = leg.charge.to.startsWith('queue:') && { queued_call: randomUUID(), queued_ms: 0 }
    this.#tell('answered', leg, { status: 200, to: leg.charge.to, ...taken })
    if (leg.detect) this.#after(leg.detect.max_s ?? 30, `detect ${name}`, () => this.#detected(leg, 'unknown'))
    if (partner) {
      this.#join(leg, partner)
      if (!partner.announcing) this.#drop(partner, 'play')
      for (const rival of this.#legs) if (rival.partner === partner && rival !== leg) this.#leave(rival, 'hangup')
    }
    await this.#run()
  }

  async detect(answeredBy, name = 'callee') {
    const leg = this.#in('up', name)
    assert(leg.detect, `${name} has no detection`)
    const machines = leg.detect.message_end ? ['end_beep', 'end_silence', 'end_other'] : ['start']
    const results = ['human', 'fax', 'unknown', ...machines.map(one => `machine_${one}`)]
    assert(results.includes(answeredBy), `this detection reports one of ${results.join(', ')}`)
    this.#detected(leg, answeredBy)
    await this.#run()
  }

  #detected(leg, answeredBy) {
    this.#drop(leg, 'detect')
    this.#tell('detected', leg, { answered_by: answeredBy, ms: this.#now - leg.charge.answered_ms })
  }

  async refuse(name = 'callee', status = 486) {
    this.#nextTarget(this.#in('dialing', name), status)
    await this.#run()
  }

  async hangUp(name = 'caller') {
    const rings = this.legs[name] === 'ringing'
    this.#leave(this.#in(rings ? 'ringing' : 'up', name), rings ? 'cancelled' : 'bye')
    await this.#run()
  }

  signal(body) { return this.send('signal', { signal_id: randomUUID(), body }) }

  async send(event, fields) {
    this.#tell(event, undefined, fields)
    await this.#run()
  }

  async wait(seconds) {
    const until = this.#now + Math.round(seconds * 1000)
    for (;;) {
      const [name, clock] = [...this.#clocks].sort((one, other) => one[1].at - other[1].at)[0] ?? []
      if (!(clock?.at <= until)) break
      this.#clocks.delete(name)
      this.#now = clock.at
      clock.act()
      if ([...this.#clocks.values()].every(one => one.at > this.#now)) await this.#run()
    }
    this.#now = until
  }

  async staySilent(seconds) {
    const all = this.#legs.flatMap(leg => leg.records.filter(one => one.silence_s && !one.paused).map(one => [leg, one]))
    for (const [leg, record] of all) {
      const starts = 'began' in record ? this.#now : this.#clocks.get(`play ${leg.name}`)?.at ?? this.#now
      const limit = (starts - this.#now) / 1000 + record.silence_s
      this.#after(limit, `silence ${record.name}`, () => this.#recorded(leg, 'silence', one => one === record))
    }
    await this.wait(seconds)
    for (const [, record] of all) this.#clocks.delete(`silence ${record.name}`)
  }

  #in(stage, name) {
    assert(this.legs[name] === stage, `${name} is not ${stage}; the legs are ${JSON.stringify(this.legs)}`)
    return this.#named(name)
  }

  #named(name) {
    assert(this.#charges.some(charge => charge.leg === name), `the call has never had a leg '${name}'`)
    return this.#legs.find(leg => leg.name === name)
  }

  #tell(event, leg, fields) {
    const failure = leg && ['played', 'digits', 'speech', 'recorded', 'left'].includes(event) ? this.#drop(leg, 'failure') : undefined
    this.#waiting.push({ event, leg: leg?.name, prompt_failed: failure, ...fields })
  }

  #length(prompts) {
    return prompts.filter(one => !this.#missing.includes(one)).reduce((sum, one) => sum + milliseconds(one), 0)
  }

  #after(seconds, name, act) {
    if (!this.#clocks.has(name)) this.#clocks.set(name, { at: this.#now + Math.round(seconds * 1000), act })
  }

  // Ends what the leg does of this kind, with its clock, and returns it.
  #drop(leg, kind) {
    const dropped = leg[kind]
    delete leg[kind]
    this.#clocks.delete(`${kind} ${leg.name}`)
    return dropped
  }

  async #run() {
    while (!this.over) {
      for (const leg of this.#legs) if (leg.stage === 'up') this.#settle(leg)
      this.#rooms.settle()
      if (this.#operations.length && this.#waiting.every(one => one.event !== 'shared')) this.#share(this.#operations.shift())
      if (!this.#waiting.length && !this.#legs.length && !this.#clocks.size && !this.transcribing.length) {
        this.over = true
        const recordings = [...new Set(this.events.filter(one => one.event === 'recorded').map(one => one.name))]
        const counts = { events: this.events.length + 1, fallbacks: 0, digits_dropped: 0, legs_omitted: 0 }
        const ms = Math.max(...this.#charges.map(charge => charge.ended_ms))
        this.#tell('over', undefined, { cdr: { started_ms: 0, ms, legs: this.#charges, recordings, ...counts } })
      }
      if (!this.#waiting.length) return
      await this.#ask(this.#waiting.shift())
    }
  }

  #share(command) {
    const { name, value } = command, read = () => Object.hasOwn(this.shared, name) ? this.shared[name] : { value: null, version: null }
    const written = 'value' in command && [undefined, read().version].includes(command.if_version)
    if (written && value === null) delete this.shared[name]
    else if (written) this.shared[name] = { value, version: randomUUID().replaceAll('-', '').slice(0, 16) }
    this.#tell('shared', undefined, { name, written, ...read() })
  }

  #settle(leg) {
    const { name, play, collect } = leg
    for (const listener of leg.listeners.values()) listener.began ??= this.#now
    this.#startRecords(leg, leg.records.filter(record => record.prompts))
    if (play) {
      const span = this.#length(play), why = this.#missing.includes(play.at(-1)) ? 'failed' : 'end'
      if (span) return this.#after(span / 1000, `play ${name}`, () => this.#played(leg, why))
      this.#played(leg, why)
    }
    if (leg.leaving) return this.#leave(leg, 'hangup')
    this.#rooms.admit(name)
    if (leg.stream) leg.stream.began ??= this.#now
    if (collect) {
      const span = collect.digits ? collect.next_s ?? 5 : collect.first_s ?? 10
      this.#after(span, `collect ${name}`, () => this.#collected(leg, 'time'))
    }
    this.#startRecords(leg, leg.records)
  }

  #startRecords(leg, records) {
    for (const record of records) {
      record.began ??= this.#now
      this.#after(Math.min(record.max_s ?? 86_400, 86_400), `record ${record.name}`, () => this.#recorded(leg, 'time', one => one === record))
    }
  }

  async #ask(fields) {
    const head = { call: this.#key, n: this.events.length + 1, id: randomUUID(), try: 0 }
    const pairs = this.#legs.filter(leg => leg.partner?.partner === leg && [leg, leg.partner].every(one => one.stage === 'up' && this.#legs.includes(one)))
    const bridged = pairs.length ? Object.fromEntries(pairs.map(leg => [leg.name, leg.partner.name])) : undefined
    const event = carried({ ...head, ...fields, legs: this.legs, bridged, state: this.state, state_version: this.#version })
    this.events.push(event)
    const answer = carried(await this.#step(carried(event)))
    if (this.over) return
    if ('state' in answer) this.state = answer.state
    assert(Buffer.byteLength(JSON.stringify(this.state)) <= 16384, 'state: more than 16 KiB')
    this.#version = answer.version ?? this.#version
    const usual = ['ringing', 'failed', 'left'].includes(event.event) ? undefined : event.leg
    const addressed = new Map() // the length of `heard` before each leg's prompt
    const joining = new Set()
    this.#unanswered = this.#legs.find(one => one.stage === 'ringing')
    checkEarlyMedia(answer.do ?? [])
    for (const command of answer.do ?? []) {
      checkOptions(command)
      this.commands.push(command)
      let [verb, value] = Object.entries(command).find(([word]) => !['leg', 'keep', 'voice', 'language'].includes(word))
      if (verb === 'say' || verb === 'dtmf') [verb, value] = ['play', [value].flat().map(one => `${verb}:${one}`)]
      if (verb === 'conversation') [verb, value] = ['stream', { ...value, conversation: true }]
      const named = verb === 'timer' ? undefined : value.leg ?? command.leg
      const leg = named ?? usual ? this.#named(named ?? usual) : this.#legs[0]
      if (verb === 'play' && leg) {
        if (addressed.has(leg) && leg.play) {
          process.emitWarning(`a prompt for '${leg.name}' is replaced in the same response and is never played; to play both, list them in one \`play\``)
          this.heard[leg.name].length = addressed.get(leg)
        }
        addressed.set(leg, this.heard[leg.name].length)
      }
      for (const name of verb === 'join' ? value : verb === 'dial' && !(value.cut_prompt ?? this.#cutPrompts) ? [value.join] : []) joining.add(name)
      if (verb === 'join') this.#keep(value, command.keep)
      if (verb === 'hangup') {
        const ending = this.#legs.filter(one => !named || one === leg)
        for (const one of ending) one.leaving = addressed.has(one)
        for (const one of ending) this.#dequeue(one, 'left')
        for (const one of ending) if (!one.leaving) this.#leave(one, 'hangup')
      } else this.#obey(verb, value, leg)
    }
    this.#unanswered = undefined
    for (const leg of addressed.keys()) leg.announcing = joining.has(leg.name)
  }

  #keep(names, keep = []) {
    const kept = [keep].flat(), [one, other] = names.map(name => this.#named(name))
    assert(kept.every(name => names.includes(name)), `keep: expected '${names[0]}', '${names[1]}' or both`)
    for (const [leg, partner] of one && other ? [[one, other], [other, one]] : []) {
      leg.survives[kept.includes(leg.name) ? 'add' : 'delete'](partner)
    }
  }

  #obey(verb, value, leg) {
    const caller = this.#legs.find(one => one.stage === 'ringing')
    switch (verb) {
      case 'answer': return caller && this.#up(caller)
      case 'reject': return this.#leave(this.#unanswered, 'rejected', value.status ?? 603)
      case 'dial': return this.#dial(value)
      case 'join': return this.#join(...value.map(name => this.#named(name)))
      case 'timer': return Object.entries(value).forEach(([name, seconds]) => {
        this.#clocks.delete(`timer ${name}`)
        this.#waiting = this.#waiting.filter(one => one.event !== 'timer' || one.name !== name)
        if (seconds !== null) this.#after(seconds, `timer ${name}`, () => this.#tell('timer', undefined, { name }))
      })
      case 'shared': return this.#operations.push(value)
      case 'play': case 'collect': case 'record': case 'hold': return leg && this.#prompt(verb, value, leg)
      case 'conference': return leg && this.#conference(leg, value)
      case 'enqueue': return leg && this.#enqueue(leg, value)
      case 'pause_recording': case 'resume_recording': return this.#pause(verb, value.name, leg)
      case 'stream': return leg && (value.name ? this.#listen(leg, value) : this.#stream(leg, value))
      case 'stop':
        if (value.what === 'queue') return leg && this.#dequeue(leg, 'stopped')
        if (!value.name) return leg && this.#stop(leg, kind => (value.what ?? kind) === kind)
        return value.what === 'stream' ? leg && this.#endListener(leg, value.name, 'stopped') : this.#stopRecords(one => one.name === value.name)
      default: assert(['ring', 'request', 'transfer', 'tell'].includes(verb), `there is no command '${verb}'`)
    }
  }

  #prompt(verb, value, leg) {
    if (leg.stage === 'ringing') this.#up(leg)
    if (verb === 'hold') return this.#hold(leg)
    if (verb === 'record') return this.#record(leg, { name: 'call', scope: 'leg', ...value })
    this.#drop(leg, verb)
    leg[verb] = verb === 'play' ? [value].flat() : { ...value, acceptsDigits: value.digits !== false, digits: '', blankUtterances: 0 }
    if (verb !== 'play') return
    for (const record of leg.records) record.precedesPrompt = true
    const missing = leg.play.findIndex(one => this.#missing.includes(one))
    if (missing >= 0) leg.play.length = missing + 1
    this.heard[leg.name].push(...leg.play.filter(one => !this.#missing.includes(one)))
    this.#clocks.delete(`collect ${leg.name}`)
  }

  #record(leg, record) {
    assert(record.channels !== 2 || record.scope === 'leg', 'record: channels: 2 requires "scope": "leg"')
    this.#stopRecords(one => one.name === record.name || ![one.scope, record.scope].includes('leg'))
    leg.records[record.scope === 'leg' ? 'push' : 'unshift'](record)
    if (this.#legs.flatMap(one => one.records).length > 8) this.#recorded(leg, 'failed', one => one === record)
  }

  #stopRecords(matches) { for (const leg of this.#legs) this.#recorded(leg, 'stopped', matches) }

  #stop(leg, means) {
    if (means('play')) leg.held = false
    if (means('play')) this.#played(leg, 'stopped')
    if (means('collect')) this.#drop(leg, 'collect')
    if (means('record')) this.#recorded(leg, 'stopped')
    if (means('listeners')) this.#endListeners(leg, 'stopped')
    if (means('stream')) this.#streamed(leg, 'stopped')
    if (means('stream')) this.#rooms.endBot(leg.name, 'stopped')
    if (means('conference')) this.#rooms.leave(leg.name, 'stopped')
  }

  #conference(leg, options) {
    const isExit = one => one.event === 'conference_left' && ['removed', 'ended', 'full', 'failed'].includes(one.why)
    if (this.#waiting.some(one => isExit(one) && one.leg === leg.name && one.room === options.name)) {
      return process.emitWarning(`a \`conference\` for '${leg.name}' is skipped, because the leg has just left that room`)
    }
    const follows = hasBot(leg) && options.bot && isSameBot(leg.stream.options, options.bot)
    const following = follows ? { ...this.#drop(leg, 'stream'), follows: true } : undefined
    this.#streamed(leg, 'stopped')
    this.#rooms.enter(leg.name, options, { following, waits: leg.stage === 'dialing' || Boolean(leg.play) })
    leg.held = false
    if (leg.stage === 'ringing') this.#up(leg)
    this.#part(leg)
  }

  #hold(leg) {
    const seat = this.#rooms.seats.get(leg.name)
    if (seat) seat.options.hold = true
    else leg.held = true
    this.#part(leg)
  }

  #cancelRinging(room) {
    for (const leg of this.#legs.filter(one => one.stage === 'dialing' && this.conferences[one.name]?.name === room)) {
      this.#rooms.leave(leg.name, 'ended')
      this.#leave(leg, 'hangup')
    }
  }

  #passDigit(leg, key) {
    const passing = Object.keys(this.conferences).filter(name => this.conferences[name].pass_digits)
    if (!passing.includes(leg.name) || leg.collect?.secret) return
    for (const name of passing.filter(other => this.hears[other]?.includes(leg.name))) {
      this.passedDigits[name] = (this.passedDigits[name] ?? '') + key
    }
  }

  #pause(verb, wanted, leg) {
    const records = this.#legs.flatMap(one => one.records).filter(record => !wanted || record.name === wanted)
    for (const record of records) {
      record.paused = verb === 'pause_recording'
      if (record.paused) this.#clocks.delete(`silence ${record.name}`)
    }
    const room = wanted ?? this.conferences[leg?.name]?.name
    if (!this.#rooms.request(room, verb) && !records.length) process.emitWarning(`\`${verb}\` matches no recording`)
  }

  #listen(leg, options) {
    assert(options.listen, 'stream: name requires listen')
    this.#endListener(leg, options.name, 'stopped')
    leg.listeners.set(options.name, { options })
    if (leg.listeners.size > 4) this.#endListener(leg, options.name, 'failed', 'the leg has 4 listeners already')
  }

  #endListener(leg, name, why, error) {
    const listener = leg.listeners.get(name)
    if (leg.listeners.delete(name)) this.#tell('streamed', leg, { name, ms: this.#now - (listener.began ?? this.#now), why, error })
  }

  #endListeners(leg, why) { for (const name of [...leg.listeners.keys()]) this.#endListener(leg, name, why) }

  #stream(leg, options) {
    const bot = options.listen ? undefined : this.#rooms.releaseBot(leg.name, options)
    this.#rooms.leave(leg.name, 'stopped')
    this.#streamed(leg, 'stopped')
    leg.stream = { ...bot, options: { ...bot?.options, ...options } }
    if (options.listen) return
    leg.held = false
    if (leg.stage === 'ringing') this.#up(leg)
    this.#part(leg)
  }

  #streamed(leg, why, error, handoff) {
    if (!leg.stream) return
    const { began = this.#now } = this.#drop(leg, 'stream')
    this.#tell('streamed', leg, { ms: this.#now - began, why, error, handoff })
  }

  #played(leg, why) {
    const sounds = this.#drop(leg, 'play')
    const leads = leg.collect || leg.leaving || leg.records.some(one => !('began' in one) && !one.prompts && !one.precedesPrompt)
    if (!sounds) return
    const name = eventName(sounds.at(-1))
    if (why === 'failed') leg.failure = { name, error: 'the prompt is missing' }
    if (!leads) this.#tell('played', leg, { name, ms: this.#length(sounds), why })
  }

  #collected(leg, why, error) { this.#tell('digits', leg, { digits: this.#drop(leg, 'collect').digits, why, error }) }

  #recorded(leg, why, matches = () => true, more = {}) {
    for (const record of leg.records.filter(matches)) {
      const { name, began = this.#now } = record
      leg.records = leg.records.filter(one => one !== record)
      for (const kind of ['record', 'silence']) this.#clocks.delete(`${kind} ${name}`)
      this.#tell('recorded', leg, { name, ms: this.#now - began, why, ...more })
      if (record.transcribe && 'began' in record) this.transcribing.push(name)
    }
  }

  #add(name, stage, from, to) {
    assert(!this.legs[name], `dial: the call has a leg '${name}' already`)
    const charge = { leg: name, incoming: stage === 'ringing', from, to, call_id: null, peer: null, began_ms: this.#now, answered_ms: null }
    this.#charges.push(charge)
    this.#legs.push({ name, stage, charge, records: [], listeners: new Map(), survives: new Set() })
    this.heard[name] ??= []
    return this.#legs.at(-1)
  }

  #up(leg) {
    leg.stage = 'up'
    Object.assign(leg.charge, { answered_ms: this.#now, status: 200 })
  }

  #freeName(stem) { return Array.from({ length: 33 }, (_, at) => `${stem}${at ? at + 1 : ''}`).find(name => !this.legs[name]) }

  #dial({ to, as, from = '', join, keep, early_media: early, ring_s: ring = 60, detect }) {
    const partner = join && this.#named(join), targets = [to].flat()
    assert(targets.every(target => target.includes(':')), 'dial: to: expected sip:USER@HOST')
    const leg = Object.assign(this.#add(as ?? this.#freeName('callee'), 'dialing', from, ''), { partner, targets, early, detect, patience: ring })
    checkDetect(detect)
    assert(join || !keep, 'dial: keep requires join')
    if (join) this.#keep([leg.name, join], keep)
    if (join && !partner) this.#leave(leg, 'hangup')
    else this.#nextTarget(leg, 480)
  }

  #nextTarget(leg, status) {
    this.#drop(leg, 'ring')
    if (!leg.targets.length) return this.#leave(leg, 'failed', status)
    this.dialled.push(leg.charge.to = leg.targets.shift())
    this.#after(leg.patience, `ring ${leg.name}`, () => this.#nextTarget(leg, 408))
  }

  #part(leg) {
    if (leg.partner?.partner === leg) delete leg.partner.partner
    delete leg.partner
  }

  #join(one, other) {
    if (!one || !other) return
    const both = [[one, other], [other, one]], dialled = both.find(([leg]) => leg.stage === 'dialing')
    const pairs = dialled ? [dialled] : both
    for (const [leg] of pairs) this.#part(leg)
    for (const [leg, partner] of pairs) {
      leg.partner = partner
      if (!dialled) leg.held = false
      if (!dialled) this.#dequeue(leg, 'joined')
      if (!dialled && !leg.stream?.options.listen) this.#streamed(leg, 'joined')
      if (!dialled) this.#rooms.leave(leg.name, 'joined')
      if (leg.stage === 'ringing') this.#up(leg)
    }
  }

  #leave(leg, cause, status = 487) {
    if (!this.#legs.includes(leg)) return
    if (leg === this.#unanswered) Object.assign(Object.assign(leg, { stage: 'ringing' }).charge, { answered_ms: null, status: undefined })
    if (leg.stage === 'ringing' && cause === 'hangup') return this.#leave(leg, 'rejected', 480)
    this.#dequeue(leg, 'left')
    this.#recorded(leg, 'left')
    this.#endListeners(leg, 'left')
    this.#streamed(leg, 'left')
    this.#rooms.leave(leg.name, 'left')
    const [collect] = ['collect', 'play', 'ring', 'detect'].map(kind => this.#drop(leg, kind))
    this.#legs = this.#legs.filter(one => one !== leg)
    Object.assign(leg.charge, { ended_ms: this.#now, cause, status: leg.charge.status ?? status })
    if (cause === 'failed') this.#tell('failed', leg, { status })
    else this.#tell('left', leg, { cause, digits: collect?.digits || undefined })
    for (const other of this.#legs.filter(one => one.partner === leg)) {
      if (other.stage !== 'dialing' && other.survives.has(leg)) delete other.partner
      else if (!other.leaving) this.#leave(other, 'hangup')
    }
  }
}

module.exports = { FakeCall }
