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
    // The single-node client and the cluster client share one session. Destroying the unused client
    // would close that session without telling the server. So end the active client first.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the client in use: single-node or cluster. The choice may change on first contact with
  // the server, so use call() for anything that may have to connect. Always release a lease or a
  // write reservation through the client that obtained it.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Returns the object that tracks which of the application's buffers are in use by transfers. The
  // object stays the same when we switch from the single-node client to the cluster client.
  Loans& loans() const { return first_->loans(); }

  // Runs `work` on the client in use, and returns its result. The single-node client may connect
  // and find that the server is a master. `work` then runs again on the cluster client. That is
  // safe, because the first attempt transferred nothing.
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
