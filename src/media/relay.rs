//! The task of relayed calls: one phone's description in, the other one's out. Codecs pass as they
//! are. Must not know in which messages descriptions travel.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{EngineId, Engines, Fault, Session};
use crate::apps::b2bua::relay::{Deed, Order, Said, TASK, Which};
use crate::apps::sound::{Done, Worked};
use crate::{TaskRun, Tasks};

/// What an engine adds to an offer with keys unless it is told not to: a kilobyte for each stream,
/// and two that do not encrypt.
const SUITES: &str = "AEAD_AES_256_GCM AEAD_AES_128_GCM AES_256_CM_HMAC_SHA1_80 \
    AES_256_CM_HMAC_SHA1_32 AES_192_CM_HMAC_SHA1_80 AES_192_CM_HMAC_SHA1_32 \
    AES_CM_128_HMAC_SHA1_32 F8_128_HMAC_SHA1_80 F8_128_HMAC_SHA1_32 NULL_HMAC_SHA1_80 \
    NULL_HMAC_SHA1_32";

/// Where a session is: a pair of tags in the call's entry at an engine.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Memo {
    engine: EngineId,
    pair: u32,
}

fn read(memo: &[u8]) -> Option<Memo> {
    postcard::from_bytes(memo).ok()
}

/// With the task that does an [`Order`].
pub(super) fn add(tasks: Tasks, engines: &Engines) -> Tasks {
    let engines = engines.clone();
    tasks.with(TASK, move |one| run(engines.clone(), one))
}

async fn run(engines: Engines, run: TaskRun) -> postcard::Result<Vec<u8>> {
    let order: Order = postcard::from_bytes(&run.task.payload)?;
    let fresh = || {
        Some(Memo {
            engine: engines.choose(run.key)?.id(),
            pair: order.number,
        })
    };
    let Some(memo) = read(&order.memo).or_else(fresh) else {
        return postcard::to_stdvec(&Worked {
            memo: Vec::new(),
            done: Done::Lost,
        });
    };
    let done = match work(&engines, &run, &order, memo).await {
        Ok(done) => done,
        Err(Fault::Lost) => Done::Lost,
        Err(Fault::Refused(why)) => Done::Refused(why),
    };
    postcard::to_stdvec(&Worked {
        memo: postcard::to_stdvec(&memo)?,
        done,
    })
}

async fn work(engines: &Engines, run: &TaskRun, order: &Order, memo: Memo) -> Result<Done, Fault> {
    let engine = engines.by_id(memo.engine).ok_or(Fault::Lost)?;
    if order.deed == Deed::Attend && order.memo.is_empty() {
        return Ok(Done::Nothing);
    }
    let mut session = Session::new(engine, run, order.number);
    let (command, fields) = match &order.deed {
        Deed::Offer(said) => ("offer", offer(said, memo)),
        Deed::Answer(said) => ("answer", fields(said, memo, said.by == Which::Callee)),
        Deed::Attend if engines.keeps(engine, run.key).await => return Ok(Done::Nothing),
        Deed::Attend => return Err(Fault::Lost),
        Deed::Free { others } => {
            // Pairs at one engine go together, with the last.
            if others
                .iter()
                .filter_map(|one| read(one))
                .all(|one| one.engine != memo.engine)
            {
                session.free(0).await;
            }
            return Ok(Done::Nothing);
        }
    };
    session.describe(command, fields).await.map(Done::Described)
}

fn fields(said: &Said, memo: Memo, caller_offers: bool) -> Value {
    let mut tags = ["caller", "callee"].map(|side| format!("{side}-{}", memo.pair));
    if !caller_offers {
        tags.reverse();
    }
    json!({
        "sdp": said.description,
        "from-tag": tags[0],
        "to-tag": tags[1],
        "replace": ["origin", "session-connection"],
        // A phone that moves is no reason for the other one to.
        "flags": ["port-latching"],
        "ICE": if said.to_browser { "force" } else { "remove" },
    })
}

/// An answer takes the form of its offer by itself.
fn offer(said: &Said, memo: Memo) -> Value {
    let mut fields = fields(said, memo, said.by == Which::Caller);
    if said.to_browser {
        fields["transport-protocol"] = "UDP/TLS/RTP/SAVPF".into();
        fields["rtcp-mux"] = json!(["require"]);
        fields["SDES"] = json!(["off"]);
        fields["flags"] = json!(["port-latching", "generate-mid"]);
    } else if said.is_browsers() {
        fields["transport-protocol"] = "RTP/AVP".into();
        fields["rtcp-mux"] = json!(["demux"]);
    } else if !said.description.contains("\na=fingerprint:") {
        fields["DTLS"] = "off".into();
        let added = SUITES
            .split(' ')
            .filter(|suite| !said.description.contains(suite));
        fields["SDES"] = added.map(|suite| format!("no-{suite}")).collect();
    }
    fields
}
