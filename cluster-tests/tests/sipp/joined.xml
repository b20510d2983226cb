<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- The caller of callee.xml: what the callee asks comes to it through the node, and back. -->
<scenario name="joined to a leg of the node's own">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
Allow: INVITE, ACK, CANCEL, BYE, UPDATE, INFO
@sdp 1 40000
a=sendrecv

]]></send>
  <recv response="100" optional="true"/>
  <recv response="183">
    <action>
      <ereg regexp="m=audio 41000" search_in="body" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <recv response="200" rrs="true"/>
  <send><![CDATA[
@from-caller ACK 1 a
Content-Length: 0

]]></send>
  <recv request="INVITE">
    <action>
      <ereg regexp="a=sendonly" search_in="body" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@ok
@sdp 2 40000
a=recvonly

]]></send>
  <recv request="ACK"/>
  <recv request="UPDATE">
    <action>
      <ereg regexp="m=audio 41002" search_in="body" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@ok
@sdp 3 40000
a=sendrecv

]]></send>
  <pause milliseconds="200"/>
  <send retrans="500"><![CDATA[
@from-caller INFO 2 n
Content-Length: 0

]]></send>
  <recv response="200"/>
  <recv request="BYE"/>
  <send><![CDATA[
@ok
Content-Length: 0

]]></send>
  <Reference variables="seen"/>
</scenario>
