// The same as keys.py, by the JavaScript library. A call for `spin` has one timer after the other instead.
const { writeSync } = require('node:fs')
const { App } = require('../../../../clients/js')

const [where, secret, version, ...reads] = process.argv.slice(2)
const app = new App({ secret, version, reads })

app.on('incoming', { uri: 'sip:spin@127.0.0.1' }, call => call.answer().timer('spin', 0))
app.on('timer', call => call.timer('spin', 0))
for (const event of ['incoming', 'digits', 'request', 'left', 'over']) {
  app.on(event, call => {
    const state = call.state = { name: call.call_id, keys: '', n: [], by: '', ...call.state }
    state.n.push(call.n)
    state.by += version ?? ''
    state.keys += event === 'request' ? call.body.match(/=(.)/)[1] : call.digits ?? ''
    if (event === 'over') writeSync(1, JSON.stringify(state) + '\n')
    else if (event !== 'left') call.collect(1, { first_s: 600 })
  })
}
if (Number(where)) app.serve(Number(where))
else app.work(where.split(' '), secret)
