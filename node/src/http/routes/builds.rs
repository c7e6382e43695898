//! The admin routes by which Nix's build hook avoids building what another member is already building.
//! [`crate::api::builds`] has their types. Outside a cluster, the advice is always to build.

use axum::Json;
use axum::extract::Request;

use crate::api::builds::{BuildAdvice, OfferedOutputs};
use crate::http::request::{ApiResult, AppState};

/// Tells the hook whether to build a derivation, to wait for a member that is building it, or to fetch its outputs.
pub(super) async fn build_advice(server: AppState, request: Request) -> ApiResult<BuildAdvice> {
    let request = server.read_json(request).await?;
    Ok(Json(match server.services.cluster.get() {
        Some(cluster) => cluster.builds.advise(request).await,
        None => BuildAdvice::Build,
    }))
}

/// Takes the hook's periodic report, which renews its claims on builds. Returns the awaited builds that have finished.
pub(super) async fn report_builds(
    server: AppState,
    request: Request,
) -> ApiResult<Vec<OfferedOutputs>> {
    let report = server.read_json(request).await?;
    let cluster = server.services.cluster.get();
    let offers = cluster.map(|cluster| cluster.builds.report(report));
    Ok(Json(offers.unwrap_or_default()))
}
