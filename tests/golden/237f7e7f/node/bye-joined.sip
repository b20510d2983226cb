BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-joined-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=joined
To: <sip:200@127.47.0.1>;tag=cfgzu7bqh5jyfaiapf2qqt5ii5la7gzqii4s5iguejec5m7ug4yw6pkdcyxkq7zu
Call-ID: joined
CSeq: 2 BYE
Content-Length: 0

