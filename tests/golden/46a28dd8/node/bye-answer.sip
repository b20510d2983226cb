BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-answer-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=answer
To: <sip:100@127.47.0.1>;tag=cf7qsybg5z5yux6nns54n3aaw4albanq5qc36yrl3zeewkxa73hsgbqwnv2ps7bk
Call-ID: answer
CSeq: 2 BYE
Content-Length: 0

