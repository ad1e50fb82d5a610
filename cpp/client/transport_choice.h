// TransportChoice selects between a single-node client and a cluster client. An application that
// connects before its server is up cannot know whether a node or a master will answer. Both clients
// are therefore created, and the first handshake decides which one is used.
// Threads: all methods are thread-safe.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

class TransportChoice {
 public:
  explicit TransportChoice(std::unique_ptr<Transport> known) : first_(std::move(known)) {}
  TransportChoice(std::unique_ptr<Transport> node, std::unique_ptr<Transport> cluster,
                  std::function<bool()> is_cluster)
      : first_(std::move(node)), cluster_(std::move(cluster)), is_cluster_(std::move(is_cluster)) {}
  ~TransportChoice() {
    // The single-node and cluster clients share one session. End it properly here, or the unused
    // client's destructor would drop it without telling the server.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the active client (single-node or cluster). The first handshake may change the choice,
  // so use call() for anything that may connect.
  //
  // A lease or write reservation must be released through the client that obtained it.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Returns the object that tracks which of the application's buffers are in use by transfers. The
  // object stays the same when we switch from the single-node client to the cluster client.
  Loans& loans() const { return first_->loans(); }

  // Runs `work` on the active client. If the server turns out to be a master, the single-node
  // client transfers nothing, and `work` runs again on the cluster client.
  template <class Work>
  auto call(const Work& work) const {
    while (true) {
      Transport& tried = current();
      try {
        auto result = work(tried);
        if (&tried == &current()) return result;
      } catch (const std::system_error&) {
        if (&tried == &current()) throw;
      }
    }
  }

 private:
  const std::unique_ptr<Transport> first_, cluster_;
  const std::function<bool()> is_cluster_;
};

}  // namespace kvstore
