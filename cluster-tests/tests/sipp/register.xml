<?xml version="1.0" encoding="UTF-8"?>
<!-- Each way in which a registrar refuses; last, a REGISTER that `Contact: *` has overtaken. -->
<scenario name="register">
  <send retrans="500"><![CDATA[
    @register 1 alice@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    Content-Length: 0

  ]]></send>
  <recv response="401" auth="true"/>
  <send retrans="500"><![CDATA[
    @register 2 alice@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    Expires: 1
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="423"/>
  <send retrans="500"><![CDATA[
    @register 3 alice@example.com
    Contact: *
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="400"/>
  <send retrans="500"><![CDATA[
    @register 4 bob@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="403"/>
  <send retrans="500"><![CDATA[
    @register 5 alice@example.net
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="404"/>
  <send retrans="500"><![CDATA[
    @register 6 alice@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    Require: magic
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="420"/>
  <send retrans="500"><![CDATA[
    @register 7 alice@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="200"/>
  <send retrans="500"><![CDATA[
    @register 9 alice@example.com
    Contact: *
    Expires: 0
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="200"/>
  <send retrans="500" start_txn="late"><![CDATA[
    @register 8 alice@example.com
    Contact: <sip:alice@[local_ip]:[local_port]>
    [authentication username=alice password=wonder]
    Content-Length: 0

  ]]></send>
  <recv response="500" response_txn="late"/>
</scenario>
