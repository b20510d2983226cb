BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-twiml-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=twiml
To: <sip:500@127.47.0.1>;tag=cewohozctthrj2telxlh5xqsk3bfsuvidhfmlkukekrn367n6p3pywg5lvmdkpdv
Call-ID: twiml
CSeq: 2 BYE
Content-Length: 0

