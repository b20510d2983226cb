<?xml version="1.0" encoding="UTF-8"?>
<!-- Each way in which a registrar refuses; last, a REGISTER that `Contact: *` has overtaken. -->
<scenario name="register">
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 1 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    Content-Length: 0

  ]]></send>
  <recv response="401" auth="true"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 2 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    Expires: 1
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="423"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 3 REGISTER
    Contact: *
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="400"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:bob@example.com>
    Call-ID: [call_id]
    CSeq: 4 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="403"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.net>
    Call-ID: [call_id]
    CSeq: 5 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="404"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 6 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    Require: magic
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="420"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 7 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="200"/>
  <send retrans="500"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 9 REGISTER
    Contact: *
    Expires: 0
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="200"/>
  <send retrans="500" start_txn="late"><![CDATA[
    REGISTER sip:example.com SIP/2.0
    Via: SIP/2.0/UDP [local_ip]:[local_port];branch=[branch]
    From: <sip:alice@example.com>;tag=[call_number]
    To: <sip:alice@example.com>
    Call-ID: [call_id]
    CSeq: 8 REGISTER
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="500" response_txn="late"/>
</scenario>
