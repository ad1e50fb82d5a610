// NameHistory remembers what has last happened to recently put names, for NamedPutRelay. The index
// cannot do that job: a node that was frozen or cut off reports late, and the value that replaced its
// own may be gone by then. The memory is bounded, and the oldest names are forgotten.
//
// The history can be wrong: a delay makes a put look earlier than it was, and a master misses the puts
// that another master hears of. So every node that has a replaced value is told, and one at which a
// client has put the value has the last word (kStays). Only the leader follows the copies.
//
// That is not enough for a copy whose source has lost the value, or whose leader has failed. So a node
// tells every master the date of each copy, and lists all its dates again when it connects. The masters
// hand these dates to the names' other holders (kDated), so two connected holders compare their values
// whatever a master has forgotten. A date drops only a copy that is certainly earlier, so any master
// may send one at any time.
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
    std::vector<wire::NamedPuts> dates_for_others, dates_for_reporter;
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
  // In replaced_, `at` is when this master heard of the drop. In dated_, it dates the value's put.
  struct Value {
    Digest digest{};
    uint32_t content_id = 0;
    Nanos at = 0;
  };
  using Values = RecentKeys<Value, 32768>;
  static Value value_of(const wire::NamedPut& put, const std::string& digest, Nanos at);
  static void follow(const wire::Report& report, const Values& values, wire::NamedPut::Kind kind,
                     std::vector<wire::NamedPuts>* news);
  void note_date(wire::NamedPut date, wire::NamedPuts* passed, wire::NamedPuts* answered);
  bool has_later_upsert(const wire::NamedPut& put) const;
  std::optional<wire::NamedPut> note_put(const wire::NamedPut& put);
  bool note_replaced(const wire::NamedPut& put, const std::string& digest, Nanos now);
  void forget_replaced(const wire::NamedPut& put);

  std::mutex mutex_;
  RecentKeys<Latest, 65536> latest_;
  Values replaced_;
  Values dated_;  // For each copied name, it has the latest date that a node has reported.
};

}  // namespace kvstore
