<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- RFC 3262: a caller that requires 100rel gets a numbered 180, acknowledges it, and gets the 200. -->
<scenario name="PRACK of a reliable 180">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
Require: 100rel
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180" rrs="true">
    <action>
      <ereg regexp="[0-9]+" search_in="hdr" header="RSeq:" check_it="true" assign_to="rseq"/>
      <ereg regexp="100rel" search_in="hdr" header="Require:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller PRACK 2 p
RAck: [$rseq] 1 INVITE
Content-Length: 0

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="PRACK" search_in="hdr" header="CSeq:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <recv response="200">
    <action>
      <ereg regexp="INVITE" search_in="hdr" header="CSeq:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 1 a
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller PRACK 3 q
RAck: [$rseq] 1 INVITE
Content-Length: 0

]]></send>
  <recv response="481"/>
  <send retrans="500"><![CDATA[
@from-caller BYE 4 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
