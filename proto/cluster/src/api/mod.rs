//! The methods of [`Cluster`](crate::Cluster) through which the shard makes requests and queries.
//! The dispatcher has the inputs and outputs.

mod inspect;
mod listing;
mod owned;
mod partition;
mod routing;
mod setup;
mod store;

pub use inspect::{Gauges, RecordStatus, TableSizes};
