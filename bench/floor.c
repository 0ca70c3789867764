/* The least CPU time for an encrypted transfer: pread, AES-128-GCM and send; then recv, AES-128-GCM and pwrite.
 *
 *     floor send|receive FILE ADDRESS SIZE [PORT]        ADDRESS is the sender's; the key is no secret  */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <openssl/evp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PORT = 7999, BLOCK = 256 << 10, TAG = 16 };

static void check(bool holds, const char *what)
{
    if (!holds) {
        err(1, "%s", what);
    }
}

static int connection(const char *host, int port, bool sends)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {inet_addr(host)}};
    int sock = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
    if (!sends) {
        check(!connect(sock, (void *)&address, sizeof address), "connect");
        return sock;
    }
    setsockopt(sock, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    check(!bind(sock, (void *)&address, sizeof address) && !listen(sock, 1), "listen");
    puts("listening");
    fflush(stdout);
    return accept(sock, NULL, NULL);
}

int main(int count, char **words)
{
    check(count == 5 || count == 6, "arguments");
    bool sends = !strcmp(words[1], "send");
    long size = atol(words[4]);
    int fd = open(words[2], sends ? O_RDONLY : O_WRONLY | O_CREAT, 0600), made;
    int sock = connection(words[3], count == 6 ? atoi(words[5]) : PORT, sends);
    check(fd >= 0 && (sends || !fallocate(fd, 0, 0, size)), words[2]);
    unsigned char *block = aligned_alloc(4096, BLOCK + 4096), key[16] = {1};
    EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();
    EVP_CipherInit_ex(cipher, EVP_aes_128_gcm(), NULL, key, NULL, sends);
    for (long at = 0; at < size; at += BLOCK) {
        long length = size - at < BLOCK ? size - at : BLOCK, nonce[2] = {at};
        EVP_CipherInit_ex(cipher, NULL, NULL, NULL, (void *)nonce, sends);
        if (sends) {
            check(pread(fd, block, length, at) == length, "pread");
        } else {
            check(recv(sock, block, length + TAG, MSG_WAITALL) == length + TAG, "recv");
            EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_GCM_SET_TAG, TAG, block + length);
        }
        EVP_CipherUpdate(cipher, block, &made, block, length);
        check(EVP_CipherFinal_ex(cipher, block, &made) == 1, "tag");
        if (sends) {
            EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_GCM_GET_TAG, TAG, block + length);
            check(send(sock, block, length + TAG, 0) == length + TAG, "send");
        } else {
            check(pwrite(fd, block, length, at) == length, "pwrite");
        }
    }
}
