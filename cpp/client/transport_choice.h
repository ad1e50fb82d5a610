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
    // The single-node and cluster clients share one session. Close it cleanly before destroying
    // either client, so that the server is notified.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the client that is in use: the single-node client or the cluster client. This can
  // change on the first connection, so run any operation that may connect through call().
  //
  // A lease or write reservation must be released through the client that obtained it.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Returns the object that tracks which of the application's buffers are in use by transfers. The
  // object stays the same when we switch from the single-node client to the cluster client.
  Loans& loans() const { return first_->loans(); }

  // Runs `work` on the current client. If the single-node client finds that its server is really a
  // master, it transfers nothing. This function then retries with the cluster client.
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
