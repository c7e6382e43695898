//! `up`: runs a node in the foreground, and settles whether it shares this machine's Nix store with other members.

use crate::args::UpArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::path_filter::FilterArgs;
use crate::running_node::RunningNode;
use crate::steps::sharing;

/// Runs a node until a signal arrives. A second signal aborts requests in flight.
pub(super) async fn run(mut context: Context, args: UpArgs) -> Result<()> {
    let listen = args.listen.map(|listen| ("http.listen", listen));
    context.sources.flags.extend(listen);
    if args.share.dry_run {
        return sharing::preview(&context, args.share, None, &FilterArgs::default());
    }
    let mut node = RunningNode::start(&context).await?;
    node.print_welcome(&context.ui)?;
    node.print_addresses(&context.ui);
    // `ask_and_set` may wait for the user's answer, and a signal must stop the node during that wait too.
    tokio::select! {
        decided = sharing::ask_and_set(&context, args.share) => if let Err(error) = decided {
            node.stop().await?;
            return Err(error);
        },
        () = node.wait_for_signal() => return node.stop_on_signal(&context.ui).await,
    }
    node.run_until_signal(&context.ui).await
}
