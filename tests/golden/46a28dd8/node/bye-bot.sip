BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-bot-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=bot
To: <sip:301@127.47.0.1>;tag=ceb4pnzcvuvxqpgr5o3dwkoh6wjlqftn7bvjm6e7rzb3vj4hhn4us2spuo4lwlef
Call-ID: bot
CSeq: 2 BYE
Content-Length: 0

