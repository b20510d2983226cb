BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-relayed-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=relayed
To: <sip:201@127.47.0.1>;tag=ce7fzh7u4m24u7xqtm3notbhdyqmcnspb6lpi5ysfcauyd35omy5yjxlpbfjuae7
Call-ID: relayed
CSeq: 2 BYE
Content-Length: 0

