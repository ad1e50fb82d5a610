// NameHistory remembers what has last happened to recently put names, for NamedPutRelay. The index
// cannot do that job: a node that was frozen or cut off reports late, and the value that replaced its
// own may be gone by then. The memory is bounded, and the oldest names are forgotten.
//
// The history can be wrong: a delay makes a put look earlier than it was, and a master misses the puts
// that another master hears of. So every node that has a replaced value is told, and one at which a
// client has put the value has the last word (kStays). Only the leader follows the copies.
// Threads: any.
#pragma once

#include <mutex>

#include "master/recent_keys.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class NameHistory {
 public:
  // All times are on this master's clock.
  struct News {
    std::vector<wire::NamedPuts> for_others, for_reporter;
  };
  // `answered_at` is when the master handled the node's previous message.
  News on_report(const wire::Report& report, Nanos answered_at, bool leads, Nanos now);
  // Forgets the replaced values, since another leader may have had them put and copied again.
  void begin_term();

 private:
  using Digest = std::array<char, kKeyBytes>;
  struct Latest {
    uint32_t content_id = 0;
    bool is_upsert = false;
    Nanos at = 0;
  };
  struct Replaced {
    Digest digest{};
    uint32_t content_id = 0;
    Nanos heard_at = 0;
  };
  bool has_later_upsert(const wire::NamedPut& put) const;
  std::optional<wire::NamedPut> note_put(const wire::NamedPut& put);
  bool note_replaced(const wire::NamedPut& put, const std::string& digest, Nanos now);
  void forget_replaced(const wire::NamedPut& put);
  void follow_copies(const wire::Report& report, std::vector<wire::NamedPuts>* news) const;

  std::mutex mutex_;
  RecentKeys<Latest, 65536> latest_;
  RecentKeys<Replaced, 32768> replaced_;
};

}  // namespace kvstore
