#include "member/agent.h"

namespace kvstore {

bool Agent::prepare_stop(Nanos now) {
  Tier* const tier = node.tier();
  if (node.away_for() > 0 || tier == nullptr) return node.away_for() > 0;
  if (node.replication().drain().scope != Replicas::Scope::kAll) return true;
  Blocks& blocks = node.blocks();
  blocks.clock.next(now);
  // Delete the blocks that the drain has copied to other nodes. Otherwise, they would come back as
  // duplicates after a restart.
  blocks.replicas.remove_moved(node.replication().take_moved());
  // The drain may have left some blocks behind, for example on an offline disk.
  return node.is_restoring() || tier->usage().devices_off > 0 ||
         !blocks.replicas.candidates(Replicas::Scope::kAll, now).empty() ||
         !tier->wait_durable(now + kJournalTimeout);
}

}  // namespace kvstore
