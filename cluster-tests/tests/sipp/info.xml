<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- RFC 6086: INFO inside the dialog; a method nobody knows is refused and ends nothing. -->
<scenario name="INFO and OPTIONS in a call">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180" optional="true"/>
  <recv response="200" rrs="true"/>
  <send><![CDATA[
@from-caller ACK 1 a
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller INFO 2 f
Content-Length: 0

]]></send>
  <recv response="200"/>
  <send retrans="500"><![CDATA[
@from-caller OPTIONS 3 o
Content-Length: 0

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="PRACK" search_in="hdr" header="Allow:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller FOO 4 x
Content-Length: 0

]]></send>
  <recv response="405">
    <action>
      <ereg regexp="INVITE" search_in="hdr" header="Allow:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller INFO 5 g
Content-Length: 0

]]></send>
  <recv response="200"/>
  <send retrans="500"><![CDATA[
@from-caller BYE 6 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
