//! Receives the body of a call of `/v1/locks`, within limits of size, time and memory.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use futures::StreamExt;
use tokio::time::timeout;

use super::problem::Problem;
use holdfast_fairness::budget::CallMemory;

/// Such a body needs no reservation, so a lack of memory refuses no release, and no renewal of ordinary handles.
pub const MAX_BYTES: usize = 16 << 10;
pub const MAX_RENEWAL_BYTES: usize = 1 << 20;
/// A handle exists as text, in its parts, in its hold and in the answer.
const COPIES: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn read(body: Body, max_bytes: usize, memory: &CallMemory) -> Result<Vec<u8>, Problem> {
    let received = timeout(TIMEOUT, receive(body, max_bytes, memory)).await;
    received.unwrap_or_else(|_| Err(incomplete(max_bytes)))
}

async fn receive(body: Body, max_bytes: usize, memory: &CallMemory) -> Result<Vec<u8>, Problem> {
    let stated_bytes = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let total_bytes = stated_bytes.unwrap_or(max_bytes).min(max_bytes);
    let (mut chunks, mut received) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.ok().filter(|chunk| received.len() + chunk.len() <= max_bytes);
        let chunk = chunk.ok_or_else(|| incomplete(max_bytes))?;
        if received.len() <= MAX_BYTES && received.len() + chunk.len() > MAX_BYTES {
            let missing_bytes = total_bytes.saturating_sub(received.len());
            memory.reserve_request(COPIES * total_bytes, missing_bytes).await?;
        }
        memory.on_received(chunk.len());
        received.extend_from_slice(&chunk);
    }
    if received.len() > MAX_BYTES {
        // Ends the transfer, which is shorter than its reservation if the length was not stated.
        memory.reserve_request(COPIES * received.len(), 0).await?;
    }
    Ok(received)
}

fn incomplete(max_bytes: usize) -> Problem {
    Problem::bad_request(format!("the body is incomplete, or has more than {max_bytes} bytes"))
}
