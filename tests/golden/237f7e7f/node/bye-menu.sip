BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-menu-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=menu
To: <sip:300@127.47.0.1>;tag=chha2fh3vta4ez4xw3q7hmvsp4fika5lrcssyjff66vfdthkncxenrcplom25zps
Call-ID: menu
CSeq: 2 BYE
Content-Length: 0

